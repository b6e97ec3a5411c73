//! The identity of updates.

use std::fmt;

use quorate_proto::raft::v1::CrdtDot;

/// One run of one writer. Every start makes a new origin, so no dot is issued twice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Origin {
    /// The replica id.
    pub writer: u64,
    /// Orders the writer's origins, so that one floor can retire all older ones.
    pub generation: u64,
    /// Random. It separates origins that were started from copies of one directory.
    pub nonce: u64,
}

impl Origin {
    /// Creates the successor of the writer's `previous` generation. The clock puts a restored
    /// directory above the generations that it has forgotten.
    #[must_use]
    pub fn new(writer: u64, previous: u64, now_ms: u64, nonce: u64) -> Self {
        Self { writer, generation: previous.saturating_add(1).max(now_ms), nonce }
    }

    /// Returns the dot of this origin's update number `sequence`.
    #[must_use]
    pub fn dot(self, sequence: u64) -> Dot {
        Dot { origin: self, sequence }
    }
}

/// Identifies an update.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    /// Where it was made.
    pub origin: Origin,
    /// Its position among the origin's updates, from 1 and without gaps.
    pub sequence: u64,
}

impl Dot {
    /// An upper bound on the size of a dot as a field of a message.
    pub(crate) const BYTES: usize = 44;
}

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Origin { writer, generation, nonce } = self.origin;
        write!(f, "{writer}.{generation}.{nonce:x}:{}", self.sequence)
    }
}

impl From<CrdtDot> for Dot {
    fn from(CrdtDot { writer, generation, nonce, sequence }: CrdtDot) -> Self {
        Origin { writer, generation, nonce }.dot(sequence)
    }
}

impl From<Dot> for CrdtDot {
    fn from(Dot { origin: Origin { writer, generation, nonce }, sequence }: Dot) -> Self {
        Self { writer, generation, nonce, sequence }
    }
}

/// Converts dots to their messages.
pub fn dots_to_proto(dots: impl IntoIterator<Item = Dot>) -> Vec<CrdtDot> {
    dots.into_iter().map(CrdtDot::from).collect()
}

/// Converts messages to dots.
#[must_use]
pub fn dots_from_proto(dots: &[CrdtDot]) -> Vec<Dot> {
    dots.iter().copied().map(Dot::from).collect()
}
