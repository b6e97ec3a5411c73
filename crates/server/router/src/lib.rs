//! The key-value store as seen from one node, below the gRPC services.
//!
//! [`Store`] proposes commands, reads keys and scans ranges anywhere in the cluster. It finds the
//! owning shard, waits for a leader, forwards to other nodes and follows splits and merges, so its
//! callers need no routing or retry logic of their own.
//!
//! | Module | Contents |
//! |---|---|
//! | [`write`](mod@write) | The write command, its validation, and its path to the leader |
//! | [`read`], `multi_get`, [`scan`] | Reads at each consistency level |
//! | [`cut`], `recording` | Consistent cuts across shards, and the change history that they need |
//! | [`demands`] | The readers for which keyspaces without a retention record |
//! | `closing`, [`closers`] | Closing a time in one shard |
//! | [`txn`] | Transactions: validation, and the choice between one entry and two phases |
//! | [`leases`], [`coordinator`] | Who may use a lease; hooks for leases and two-phase commit |
//! | `intents` | Waiting for keys that a transaction holds |
//! | [`time`] | The ceiling of log time, and the clocks for TTLs |
//! | [`overdue`] | Expiring the overdue keys of a write ahead of it |
//! | [`validate`] | Checks of keys, values, conditions and sessions |
//! | [`keyspace`], [`map_sync`], [`append_cursors`] | Finding the keyspace, shard and lane |
//! | [`peers`] | Calling a shard on another node, and avoiding cut links and slow disks |
//! | [`forward`], [`connections`] | How each request is sent to one node, and on which connection |
//! | [`routing`], [`observations`] | Waiting for a leader or a map; what earlier calls have shown |
//! | [`led`], [`proposal`] | A shard that this node leads, and proposing a command to it |
//! | [`jobs`] | Logging and counting the failures of background jobs |
//! | [`history_mark`] | Whether a rollback has discarded a client's position |
//! | [`idempotency`] | How full the tables of idempotency keys are |
//! | [`members`] | Liveness and load of other nodes, from gossip |
//! | [`context`], [`stream`] | Per-request state: deadline, identity, position in a Pipeline |
//! | [`outcome`] | What a failure says about whether a write was applied |
//! | [`node_context`], [`admin`], [`pinned_leaders`] | What the services and the controller share |
//! | [`lifecycle`] | The phase of the node |
//! | [`response_holds`] | The change history that responses in progress still read |
//! | [`slow_readers`] | When readers give way to a disk that is short of space |
//! | [`metrics`] | Request and load-shedding metrics |
//!
//! An `async fn` is compiled again in each crate that awaits it, so large ones return a boxed
//! future instead. Only Get and the writes of single keys avoid that allocation.
//!
//! This crate serves no RPC. It uses gRPC only as a client of other nodes, and to carry a request
//! context in headers. What a command does is decided by the state machine.

pub mod admin;
pub mod append_cursors;
pub mod closers;
mod closing;
pub mod connections;
pub mod context;
pub mod coordinator;
pub mod cut;
pub mod demands;
pub mod forward;
pub mod history_mark;
pub mod idempotency;
mod intents;
pub mod jobs;
pub mod keyspace;
pub mod leases;
pub mod led;
pub mod lifecycle;
pub mod map_sync;
pub mod members;
pub mod metrics;
mod multi_get;
pub mod node_context;
pub mod observations;
pub mod outcome;
pub mod overdue;
pub mod peers;
pub mod pinned_leaders;
pub mod proposal;
pub mod read;
mod recording;
pub mod response_holds;
pub mod routing;
pub mod scan;
pub mod slow_readers;
mod store;
pub mod stream;
pub mod time;
pub mod txn;
pub mod validate;
pub mod write;

pub use store::Store;
