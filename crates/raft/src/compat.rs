//! Released names of items that have since been renamed.

// A type alias could be deprecated, but variants cannot be imported through it.
pub use crate::membership::InvalidConfChange as MisfitError;
use crate::{Quiesced, QuiescedGroups, QuotaUsage, Raft, limit_for};

/// Former name of [`Quiesced`].
#[deprecated(note = "renamed to `Quiesced`")]
pub type Resting = Quiesced;

/// Former name of [`QuiescedGroups`].
#[deprecated(note = "renamed to `QuiescedGroups`")]
pub type RestingGroups = QuiescedGroups;

/// Former name of [`QuotaUsage`].
#[deprecated(note = "renamed to `QuotaUsage`")]
pub type Taken = QuotaUsage;

/// Former name of [`limit_for`].
#[deprecated(note = "renamed to `limit_for`")]
#[must_use]
pub const fn room_for(bytes: u64, bound: u64) -> u64 {
    limit_for(bytes, bound)
}

impl Raft {
    /// Former name of [`Raft::is_quiesced`].
    #[deprecated(note = "renamed to `is_quiesced`")]
    #[must_use]
    pub fn rests(&self) -> bool {
        self.is_quiesced()
    }
}
