//! The limits of CRDT keyspaces. Those of a cell are checked where an update is made, because a
//! merge cannot be refused.

/// The longest key.
pub const KEY_BYTES_MAX: usize = 1 << 10;
/// The longest member or field.
pub const MEMBER_BYTES_MAX: usize = 1 << 10;
/// The longest value.
pub const VALUE_BYTES_MAX: usize = 32 << 10;
/// The most cells that one update changes.
pub const CHANGES_MAX: usize = 256;
/// The most bytes of members and values in one update.
pub const UPDATE_BYTES_MAX: usize = 1 << 20;
/// The most siblings of a cell, as its writer sees it.
pub const SIBLINGS_MAX: usize = 16;
/// The most bytes of values in a cell, as its writer sees it.
pub const SIBLING_BYTES_MAX: usize = 64 << 10;
/// The most open writers of a shard.
pub const WRITERS_MAX: usize = 32;
/// The most keys of a shard that are being sealed, and the most that are being erased.
pub const PENDING_KEYS_MAX: usize = 256;
/// The most `seen` values of one shard in a request.
pub const SEEN_MAX: usize = 64;
/// The size at which a page ends.
pub const PAGE_BYTES: usize = 1 << 20;
/// The entries or keys in a page if the request has no limit.
pub const PAGE_DEFAULT: usize = 1_000;
/// The most entries or keys in a page.
pub const PAGE_MAX: usize = 10_000;
/// The most entries of each key in a listing.
pub const LISTED_ENTRIES_MAX: usize = 1_000;
/// The newest origins of an open writer that are never retired.
pub const ORIGINS_KEPT: usize = 4;
