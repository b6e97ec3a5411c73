//! The Quorate server as a library. [`run`] assembles the other server crates into a node; the
//! offline tools and log output that `kvnode` needs are re-exported.
//!
//! # Threads
//!
//! | Thread | Work | Blocks on |
//! |---|---|---|
//! | `clients`, one per core | Client listener, services, controller, sweeper | Nothing |
//! | `peers`, half as many | Peer listener, transport, gossip | Nothing |
//! | `engine-N` | Raft cores; a thread that enqueues input may also run them | Its inbox |
//! | `log-writer` | The Raft log | Disk |
//! | `journal` | The journals of CRDT shards | Disk |
//! | `apply-N` | State machines | Reading old rows, syncing an installed header |
//! | `checkpointer` | Writing frozen deltas | Disk |
//! | `catch-up` | Backlogs for lagging followers | Disk |
//! | `peer-memory` | Persisting peers' log positions | Disk |
//! | `watchdog` | Detecting hung disk syncs | Nothing |
//! | `directories` | Detecting a replaced data or audit directory | Disk |
//! | `audit` | The audit log, if enabled | Disk |
//! | `log` | Log output | Standard error |
//! | `reload`, in `kvnode` | Reading the settings again on SIGHUP | Disk |
//! | Blocking pools | 16 reads, 8 scans, snapshots, DNS lookups, planning, disk probe | Disk, DNS |
//!
//! # Queues
//!
//! Every queue is bounded. Completions never outnumber outstanding tokens, so they are never
//! rejected and a cycle of full queues cannot deadlock. *Rejected* means `OVERLOADED`, which is
//! also how a write's wait ends when its deadline is near.
//!
//! Requests above [`quorate_raft::SMALL_BYTES`] may use three quarters of the write slots and of
//! each byte limit between a client and the delta. The rest is reserved for small requests.
//!
//! | Queue | Bound | When full |
//! |---|---|---|
//! | Writes and point reads in flight | 256 to 4,096 each, by latency | Only writes queue |
//! | Bytes of writes in flight | Half the `request queues` share | They queue |
//! | Queued writes | 512, and twice those bytes up to 32 MiB | Rejected |
//! | Proposed writes, per shard | 5.5 MiB | They wait |
//! | Engine inbox: requests and messages | The other half | Only writes wait |
//! | Engine inbox: completions | Outstanding tokens | – |
//! | Writes acknowledged early | A quarter of the log's share | Wait for a quorum |
//! | Log writer | `max_uncommitted_bytes` per group | – |
//! | Catch-up thread | A quarter of the log's share | The backlog is dropped |
//! | Journal thread | `--journal-bytes` | `JOURNAL_FULL` |
//! | Apply pool | `max_committed_bytes` per group | Entries wait in the log |
//! | Delta | The `delta` share | Paced from half; writes wait; apply pauses at twice the bound |
//! | Control lane, per peer | One message per group, replica and kind | The latest wins |
//! | Bulk lane, per peer | The `transport queues` share / peers | Dropped; the leader probes |
//! | Snapshot requests | 4,096 | The leader retries |
//! | Snapshot chunks | 2 per transfer | The sender waits |
//! | Leadership transfers being prepared | 16 | Waits until its deadline |
//! | Scan responses | 2 per scan | Waits; ends on timeout or if `delta` is half full |
//! | Calls in flight, per peer and pool | 4 connections with 2,048 streams | They wait |
//! | Expired keys in flight, per shard | 1,024 | They wait in the rows |
//! | CRDT journals | `--journal-bytes` | `JOURNAL_FULL`; peers retry |
//! | CRDT updates in flight, per peer | One request of about 1 MiB | They wait in the journal |
//! | Disk reads | 16 threads | Waits until its deadline |
//! | Disk scans | 8 threads | Waits, then is rejected |
//! | Client connections | `--max-connections`; up to 128 more beside streams | Rejected |
//! | Peer connections, per listener | 16 per peer, at least 192 | Rejected |
//! | Gossip | 1,024 messages received; 32 to each peer | Dropped |
//! | Pending connections, per listener | Free slots, and 256 | They wait; the oldest is closed |
//! | Audit log | 16 MiB, half of it for denials | Set by `--audit-full` |
//! | Password hashing | One running, using 19 MiB; 64 waiting | Rejected |
//! | Log output | 1 MiB, plus 64 KiB for errors | Dropped, counted and reported |
//! | Request and response bodies | The `bodies` share; 10 s and 30 s | Rejected; a stream waits |
//! | Watches | `--max-watches` | Rejected |
//! | Recent changes for watches | Half the `watches` share | Watches read the rows instead |
//! | Unread responses of watches | The other half | Watches pause; stalled ones are reset |
//! | Lock requests in flight | As many bytes as writes, at 8 KiB more each | Rejected |
//! | Send buffer, per connection | 64 KiB plus one frame | The connection waits |
//! | Short requests, per connection | `--max-calls-per-connection` | They wait |
//! | Streams, per connection | `--max-calls-per-connection` | As many wait; then rejected |

mod address_check;
mod background;
mod bootstrap;
mod limits;
mod metrics;
mod node;
mod notify;
mod peers;
mod raft_config;
mod replicas;
mod security;
#[cfg(test)]
mod tests {
    mod control_plane;
}

pub use metrics::Metrics;
pub use metrics::http::serve as serve_metrics;
pub use node::run;
pub use quorate_datadir::offline::{inspect, migrate_log, recover};
pub use quorate_multiraft::clock::inject_wall_clock_skew;
/// The former name of [`inject_wall_clock_skew`].
pub use quorate_multiraft::clock::inject_wall_clock_skew as make_wall_clock_wrong;
pub use quorate_process::{Fatal, install_panic_hook};
pub use quorate_proto::version::pretend_feature_level;
pub use quorate_storage::Migrated;

/// A node's local copy of the users and roles.
pub mod auth_file {
    pub use quorate_datadir::auth_file::mark_reset;
}

/// Non-blocking, rate-limited log output to standard error.
pub mod log {
    pub use quorate_process::log::{Writer, admits, flush, line};
}

/// Generation of cluster secrets.
pub mod secret {
    pub use quorate_datadir::secret::{create, draw};
}
