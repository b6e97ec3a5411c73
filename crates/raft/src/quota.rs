//! Byte limits that reserve a quarter of their capacity for small items.
//!
//! Every limit on the write path uses them, so that a few large writes cannot starve many small
//! ones.

/// The maximum size of a small request, entry or message.
pub const SMALL_BYTES: u64 = 64 << 10;

/// Returns the effective limit for an item of `bytes`: all of `limit` if it is small, otherwise
/// three quarters.
#[must_use]
pub const fn limit_for(bytes: u64, limit: u64) -> u64 {
    if bytes <= SMALL_BYTES { limit } else { limit - limit / 4 }
}

/// Bytes charged to a soft limit. The last item admitted may exceed it, so a large item cannot
/// starve.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QuotaUsage {
    /// Total bytes.
    pub all: u64,
    /// Bytes of large items.
    pub large: u64,
}

impl QuotaUsage {
    /// Whether to admit an item of `bytes`: usage is below [`limit_for`], or the item is small and
    /// the reserved quarter is not used up.
    #[must_use]
    pub const fn has_room(self, bytes: u64, limit: u64) -> bool {
        let has_reserve = bytes <= SMALL_BYTES && self.all.saturating_sub(self.large) < limit / 4;
        has_reserve || self.all < limit_for(bytes, limit)
    }

    /// Returns the usage after adding an item.
    #[must_use]
    pub const fn with(self, bytes: u64) -> Self {
        let large = if bytes > SMALL_BYTES { bytes } else { 0 };
        Self { all: self.all + bytes, large: self.large + large }
    }

    /// Returns the usage after removing an item.
    #[must_use]
    pub const fn without(self, bytes: u64) -> Self {
        let large = if bytes > SMALL_BYTES { bytes } else { 0 };
        Self { all: self.all - bytes, large: self.large - large }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_ones_never_take_the_part_of_small_ones() {
        let (large, limit) = (SMALL_BYTES + 1, 4 * SMALL_BYTES);
        let mut usage = QuotaUsage::default();
        while usage.has_room(large, limit) {
            usage = usage.with(large);
        }
        assert_eq!(usage.large, 3 * large);
        usage = usage.with(20 * large);
        let mut small = 0;
        while usage.has_room(1_024, limit) {
            usage = usage.with(1_024);
            small += 1_024;
        }
        assert_eq!(small, limit / 4, "whatever large ones take");
        usage = usage.without(22 * large);
        assert_eq!(usage.large, large);
        assert!(usage.has_room(large, limit) && usage.has_room(1, limit));
    }
}
