//! The limits of CRDT keyspaces. Those of a cell are checked where an update is made, because a
//! merge cannot be refused.

pub use quorate_proto::limits::{
    CRDT_CELL_BYTES_MAX as SIBLING_BYTES_MAX, CRDT_CHANGES_MAX as CHANGES_MAX,
    CRDT_KEY_BYTES_MAX as KEY_BYTES_MAX, CRDT_MEMBER_BYTES_MAX as MEMBER_BYTES_MAX,
    CRDT_PAGE_BYTES as PAGE_BYTES, CRDT_PAGE_DEFAULT as PAGE_DEFAULT, CRDT_PAGE_MAX as PAGE_MAX,
    CRDT_SEEN_MAX as SEEN_MAX, CRDT_SIBLINGS_MAX as SIBLINGS_MAX,
    CRDT_VALUE_BYTES_MAX as VALUE_BYTES_MAX, CRDT_WRITERS_MAX as WRITERS_MAX,
};

/// The most bytes of members and values in one update.
pub const UPDATE_BYTES_MAX: usize = 1 << 20;
/// The most keys of a shard that are being sealed, and the most that are being erased.
pub const PENDING_KEYS_MAX: usize = 256;
/// The most entries of each key in a listing.
pub const LISTED_ENTRIES_MAX: usize = PAGE_DEFAULT;
/// The newest origins of an open writer that are never retired.
pub const ORIGINS_KEPT: usize = 4;
