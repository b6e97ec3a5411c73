//! The buckets of etcd 3.4 to 3.7. Later ones differ from 3.4 only in further keys of `meta`.

/// Every kept change, by [revision](revision_key).
pub(crate) const KEYS: &str = "key";
/// The leases, by their big-endian id.
pub(crate) const LEASES: &str = "lease";
pub(crate) const META: &str = "meta";
pub(crate) const USERS: &str = "authUsers";
pub(crate) const ROLES: &str = "authRoles";
/// All buckets, sorted.
pub(crate) const BUCKETS: [&str; 10] =
    ["alarm", "auth", ROLES, USERS, "cluster", KEYS, LEASES, "members", "members_removed", META];

/// The keys of `meta` with the revision of the last compaction, sorted.
pub(crate) const COMPACTIONS: [&str; 2] = ["finishedCompactRev", "scheduledCompactRev"];
/// The key of `meta` with the version of the schema, from 3.6 on.
pub(crate) const STORAGE_VERSION: &str = "storageVersion";
pub(crate) const KNOWN_VERSIONS: [&str; 3] = ["3.5.", "3.6.", "3.7."];

/// Encodes a revision, and the position of a change in it.
pub(crate) fn revision_key(revision: u64, position: u64) -> Vec<u8> {
    [&revision.to_be_bytes()[..], b"_", &position.to_be_bytes()].concat()
}

/// Returns the revision of a key, and whether it is marked as a deletion.
pub(crate) fn parse_revision(key: &[u8]) -> Option<(u64, bool)> {
    let (revision, rest) = key.split_first_chunk()?;
    let mark = rest.strip_prefix(b"_")?.get(8..)?;
    matches!(mark, b"" | b"t").then(|| (u64::from_be_bytes(*revision), !mark.is_empty()))
}
