//! The Quorate server as a library: the parts that the binary `kvnode` runs.
//!
//! # Threads
//!
//! | thread | owns | blocks on |
//! |---|---|---|
//! | `clients`, one for each processor | the listener of clients, services, keeper | nothing |
//! | `peers`, half as many | the listener of nodes, transport | nothing |
//! | `engine-N` | the Raft cores of its groups, with threads that bring it inputs | its inbox |
//! | `log-writer` | the record log | the disk |
//! | `apply-N` | the states of its groups | reads of old rows, the barrier of an installed header |
//! | `checkpointer` | nothing; writes frozen deltas | the disk |
//! | `peer-memory` | the positions that peers have reported | the disk |
//! | `watchdog` | nothing; checks for barriers that hang | nothing |
//! | `audit` | the files of the audit log, if there is one | the disk |
//! | `log` | nothing; writes the lines of the log | the reader of standard error |
//! | blocking pools | nothing; 16 tree reads, 8 scans, snapshots, names, a plan | the disk, DNS |
//!
//! # Queues
//!
//! Every queue has a bound. Completions are counters in the form of messages: there are never more
//! of them than outstanding tokens, so they are never rejected, and a ring of full queues cannot
//! block itself. *Rejected* means with OVERLOADED.
//!
//! Of every bound in bytes between a client and the delta, and of the places of writes, large ones
//! (more than [`quorate_raft::SMALL_BYTES`]) may take three quarters: the rest is for small ones.
//!
//! | queue | unit | bound | full |
//! |---|---|---|---|
//! | writes, and reads of single keys, under way | calls | 256 to 4,096 each, by delay | rejected |
//! | requests of writes under way | bytes | half of the share `request queues` | rejected |
//! | engine inbox, offers | bytes | the other half | rejected; from a peer: dropped |
//! | engine inbox, completions | tokens | outstanding tokens | – |
//! | log writer | entries of the core | `max_uncommitted_bytes` per group | – |
//! | apply pool | entries of the core | `max_committed_bytes` per group | they wait in the log |
//! | delta | bytes | the share `delta` | writes are rejected; at twice that, apply pauses |
//! | control lane, per peer | messages | one per group, replica, kind | the latest wins |
//! | bulk lane, per peer | bytes | share `transport queues` / peers | dropped; the core probes |
//! | snapshot orders | orders | 4,096 | the core asks again later |
//! | snapshot chunks | chunks | 2 per transfer | the sender waits |
//! | transfers that a leader prepares | calls | 16 | they wait, until their deadlines |
//! | scan answers | messages | 2 per scan | it waits; ends at its time or if `delta` is half full |
//! | disk work of reads | reads | 16 threads | the read waits, until its deadline |
//! | disk work of scans | scans | 8 threads | the scan waits, then is rejected |
//! | clients, per listener | connections | `--max-connections` | rejected |
//! | peers, per listener | connections | 192 | rejected |
//! | new connections, per listener | connections | 256, each for 10 s | the oldest is closed |
//! | lines of the audit log | bytes | 16 MiB, half of it for refusals | as `--audit-full` says |
//! | passwords to be hashed | calls | one runs, in 19 MiB; 64 wait | rejected |
//! | log lines | bytes | 1 MiB, and 64 KiB for errors | lost, counted and reported |
//! | bodies of calls | bytes | the share `bodies`, 10 s and 30 s | rejected; a stream waits |
//! | bytes to send, per connection | bytes | 64 KiB and a frame | the connection waits |
//! | calls, per connection | streams | `--max-calls-per-connection` | the client waits |
//!
//! # Background work
//!
//! Each periodic task has a constant `*_INTERVAL` in its module.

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

pub use metrics::Metrics;
pub use metrics::http::serve as serve_metrics;
pub use node::run;
pub use quorate_multiraft::clock::make_wall_clock_wrong;
pub use quorate_offline::{inspect, migrate_log, recover};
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
