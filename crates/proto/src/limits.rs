//! API limits: defaults and hard upper bounds. `GetInfo` reports a node's configured values.

use std::time::Duration;

/// Maximum key size.
pub const KEY_BYTES_MAX: usize = 4 << 10;

/// Default maximum value size.
pub const VALUE_BYTES_MAX: usize = 1 << 20;

/// Upper bound on the configurable value size. It leaves space for the key and the other request
/// fields within [`REQUEST_BYTES_MAX`].
pub const VALUE_BYTES_CEILING: usize = REQUEST_BYTES_MAX - (64 << 10);

/// Maximum encoded size of a request.
pub const REQUEST_BYTES_MAX: usize = 2 << 20;

/// Maximum size of a received message. The gRPC library rejects larger messages.
pub const DECODE_BYTES_MAX: usize = 4 << 20;

/// Maximum encoded size of a sent message.
pub const MESSAGE_BYTES_MAX: usize = 7 << 19;

/// Maximum total size of the values returned by the gets of a Batch.
pub const BATCH_ANSWER_BYTES_MAX: usize = 3 << 20;

/// Maximum number of operations in a Batch, which is applied atomically as one log entry.
pub const BATCH_OPERATIONS_MAX: usize = 4_096;

/// Maximum size of a Scan message, unless a single row is larger.
pub const SCAN_MESSAGE_BYTES_MAX: usize = 1 << 20;

/// Maximum number of rows per Scan request.
pub const SCAN_ROWS_MAX: u64 = 100_000;

/// Maximum total size of keys and values per Scan request.
pub const SCAN_BYTES_MAX: u64 = 64 << 20;

/// Maximum duration of a Scan request, and therefore of its pin on a log index.
pub const SCAN_TIME_MAX: Duration = Duration::from_secs(10);

/// Maximum size of a bearer token.
pub const BEARER_TOKEN_BYTES_MAX: usize = 16 << 10;

/// Maximum number of parts in a session token.
pub const TOKEN_PARTS_MAX: usize = 4_096;

/// Size of a stored session id: creation time (8), node (4), counter (4) and random bytes (8).
pub const SESSION_ID_BYTES: usize = 24;

/// Size of a client tag.
pub const CLIENT_TAG_BYTES: usize = 16;

/// Size of a principal tag.
pub const PRINCIPAL_TAG_BYTES: usize = 16;

/// Size of a session id as sent to clients: the stored id, the client tag and a 16-byte MAC.
pub const SESSION_WIRE_BYTES: usize = SESSION_ID_BYTES + CLIENT_TAG_BYTES + 16;

/// Maximum session id size that clients must support. Other versions may issue ids longer than
/// [`SESSION_WIRE_BYTES`].
pub const SESSION_WIRE_BYTES_MAX: usize = 64;

/// Default session lifetime, measured from creation.
pub const SESSION_TTL: Duration = Duration::from_secs(600);

/// Maximum number of sequences per session whose responses the client has not acknowledged.
pub const SESSION_UNANSWERED_MAX: u64 = 1_024;

/// Maximum number of revisions that a condition lists.
pub const CONDITION_REVISIONS_MAX: usize = 4_096;

/// Maximum size of an idempotency key.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;

/// Maximum total size of the previous values in a cached response. In that of a transaction, this
/// includes the values and rows that it read.
pub const STORED_PREVIOUS_BYTES_MAX: usize = 1 << 10;

/// How far a session's creation time may be ahead of a shard's log time.
pub const SESSION_FUTURE_MAX: Duration = Duration::from_secs(1);

/// Size of cluster ids, history ids and incarnations.
pub const ID_BYTES: usize = 16;

/// Maximum number of shards in a cluster.
pub const SHARDS_MAX: u64 = 4_096;

/// Maximum replication factor.
pub const REPLICAS_MAX: u32 = 7;

/// Maximum number of read replicas per shard.
pub const READERS_MAX: u32 = 8;

/// Maximum number of named keyspaces.
pub const KEYSPACES_MAX: usize = 256;

/// Maximum length of the name of a keyspace or partition.
pub const KEYSPACE_NAME_BYTES_MAX: usize = 64;

/// Maximum number of values that a list keyspace lists.
pub const LIST_VALUES_MAX: usize = 1_024;

/// Maximum number of lanes of a round-robin keyspace.
pub const LANES_MAX: u32 = 1_024;

/// Maximum size of a key that separates two shards.
pub const BOUNDARY_BYTES_MAX: usize = 256;

/// Timeout for requests without a deadline.
pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);

/// Maximum request timeout. Longer timeouts are clamped.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// Maximum size of a failure message. The message appears up to three times in a header list, which
/// common gRPC implementations limit to 8 KiB.
pub const FAILURE_MESSAGE_BYTES_MAX: usize = 1 << 10;

/// Minimum time to live of a key.
pub const TTL_MIN: Duration = Duration::from_secs(1);

/// Maximum time to live of a key: 10 years of 365.25 days.
pub const TTL_MAX: Duration = Duration::from_secs(315_576_000);

/// Maximum number of compares and operations in a transaction, over all branches.
pub const TXN_STEPS_MAX: usize = 4_096;

/// Maximum nesting depth of a transaction. A program without nested ones has depth 1.
pub const TXN_DEPTH_MAX: usize = 8;

/// Maximum number of rows that a transaction visits.
pub const TXN_ROWS_MAX: usize = 65_536;

/// Maximum total size of the rows that a transaction visits.
pub const TXN_VISITED_BYTES_MAX: usize = 32 << 20;

/// Maximum size of a transaction's results.
pub const TXN_RESULT_BYTES_MAX: usize = 3 << 20;

/// Maximum number of keys that a transaction across shards writes.
pub const CROSS_SHARD_WRITES_MAX: usize = 4_096;

/// Maximum size of the rows that the coordinator of a transaction across shards collects.
pub const CROSS_SHARD_READ_BYTES_MAX: usize = 3 << 20;

/// Maximum number of prepared transactions in a shard.
pub const PREPARED_TXNS_MAX: usize = 1_024;

/// Maximum total size of the intents in a shard.
pub const INTENT_BYTES_MAX: usize = 16 << 20;

/// Default maximum size of a shard's change history.
pub const RETENTION_BYTES_DEFAULT: u64 = 64 << 20;

/// Maximum time between two responses of a watch.
pub const WATCH_HEARTBEAT: Duration = Duration::from_secs(10);

/// Minimum progress interval of a watch.
pub const PROGRESS_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Maximum number of holds on a keyspace's change history.
pub const HOLDS_MAX: usize = 8;

/// Maximum number of omitted keyspaces that a mirror stores in its standby.
pub const MIRROR_OMISSIONS_MAX: usize = 64;

/// Maximum length of the reason for each.
pub const OMISSION_REASON_BYTES_MAX: usize = 256;

/// Default lifetime of a hold.
pub const HOLD_TTL_DEFAULT: Duration = Duration::from_secs(72 * 3_600);

/// Maximum number of rows in an Import request.
pub const IMPORT_ROWS_MAX: usize = 16_384;

/// The greatest `min_revision` of a keyspace. It leaves 2^48 revisions below 2^53, from which JSON
/// numbers lose precision.
pub const MIN_REVISION_MAX: u64 = (1 << 53) - (1 << 48);

/// The least number that kvctl and the HTTP API accept as a cut. A smaller one would be in 1970, so
/// it is probably a revision or a Unix time.
pub const CUT_MIN: u64 = 1 << 48;

/// The greatest lease id.
pub const LEASE_ID_MAX: u64 = i64::MAX as u64;

/// Maximum number of leases in a KeepAlive request.
pub const KEEP_ALIVE_IDS_MAX: usize = 4_096;

/// Maximum size of a key in a CRDT keyspace.
pub const CRDT_KEY_BYTES_MAX: usize = 1 << 10;

/// Maximum size of a set member or map field.
pub const CRDT_MEMBER_BYTES_MAX: usize = 1 << 10;

/// Maximum size of a value in a CRDT keyspace.
pub const CRDT_VALUE_BYTES_MAX: usize = 32 << 10;

/// Maximum number of members that one CRDT update changes.
pub const CRDT_CHANGES_MAX: usize = 256;

/// Maximum number of siblings that a write may leave, as its replica sees them.
pub const CRDT_SIBLINGS_MAX: usize = 16;

/// Maximum total size of those siblings.
pub const CRDT_CELL_BYTES_MAX: usize = 64 << 10;

/// Maximum number of open writers of a CRDT shard.
pub const CRDT_WRITERS_MAX: usize = 32;

/// Maximum number of `seen` values in a request, for each shard.
pub const CRDT_SEEN_MAX: usize = 64;

/// Default number of keys or members in a page. Also the most members per key in a listing.
pub const CRDT_PAGE_DEFAULT: usize = 1_000;

/// Maximum number of keys or members in a page.
pub const CRDT_PAGE_MAX: usize = 10_000;

/// The size at which a page of keys or members ends.
pub const CRDT_PAGE_BYTES: usize = 1 << 20;
