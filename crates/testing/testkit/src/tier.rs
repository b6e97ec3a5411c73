//! The size of a test in each tier.

/// Returns how many seeds, cases or crash points a test tries: a sample in the default tier, and
/// `full` with the feature `full`.
#[must_use]
pub const fn sample<T: Copy>(default: T, full: T) -> T {
    if cfg!(feature = "full") { full } else { default }
}
