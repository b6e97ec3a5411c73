//! The work of the shards that a node leads: transactions across shards, leases, the expiry of
//! keys, the retention of changes, and imports.
//!
//! The rules of two-phase commit are in `quorate-txn`, which does no I/O. This crate connects them
//! to the node's replicas, clocks and peers. The node creates one [`ShardLeaderService`], serves it
//! to its peers, and passes it to the `Txn` service as the coordinator.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `service` | The entry points for the store and for peers |
//! | `environment`, `replica` | The node and its replicas, as the commit protocol sees them |
//! | `peers` | Sending the steps of commits and imports to other nodes |
//! | `commit` | Turning the protocol's result into a response |
//! | `barrier` | Stopping the writers of all shards for a strict cut |
//! | `sweeper`, `passes` | Driving the background jobs, and reporting their failures |
//! | [`lease`] | Leases and locks |
//! | `expiry` | Finding due keys, and deleting them at a limited rate |
//! | `retention` | Setting modes; starting, stopping and trimming the change history |
//! | `idempotency` | Freeing expired idempotency keys once writes have stopped |
//! | `import` | Sending imported rows to their shards, and waiting for a mode |
//! | `listing` | The prepared transactions of a node and of the cluster |
//! | `metrics`, `gauges` | Metrics |
//!
//! Nothing here is durable. A new leader finds all unfinished work in the shard's rows.

mod barrier;
mod commit;
mod environment;
mod expiry;
mod gauges;
mod idempotency;
mod import;
pub mod lease;
mod listing;
mod metrics;
mod passes;
mod peers;
mod replica;
mod retention;
mod separation;
mod service;
mod sweeper;

pub use import::ModeStatus;
pub use metrics::DataMetrics;
pub use service::ShardLeaderService;
