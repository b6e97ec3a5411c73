//! The seed for randomized tests.

/// The seed of the default tier.
pub(crate) const DEFAULT: u64 = 1;

/// Returns `QUORATE_SEED`, or a fixed seed if it is unset, and prints it for reproduction.
///
/// # Panics
/// If the variable is not a `u64`.
#[must_use]
pub fn from_env() -> u64 {
    let seed = std::env::var("QUORATE_SEED");
    let seed = seed.map_or(DEFAULT, |seed| seed.parse().expect("QUORATE_SEED must be a u64"));
    eprintln!("QUORATE_SEED={seed}");
    seed
}
