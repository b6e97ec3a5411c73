//! Runs the replicas of CRDT keyspaces on a node.
//!
//! The replication protocol is in `quorate-crdt`, which does no I/O. This crate connects it to the
//! node's journal, Raft replicas and peers. The node creates one [`CrdtReplicaService`], and serves
//! it to its peers.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `service`, `context` | The entry points for the node, and the shared state |
//! | `requests` | The paths of client requests |
//! | `writer`, `budget` | One replica's journal, and the memory of all journals |
//! | `access`, `rows` | Reading and updating at a local writer |
//! | `registry`, `lifecycle` | Creating, opening, handing over and deleting journals |
//! | `exchange`, `outbox` | Sending updates to other writers |
//! | `leader`, `proposal` | Settling, sealing, erasing, and closing lost writers |
//! | `rounds` | Asking every writer for its heads |
//! | `spool` | The pages of an export that its client has not read yet |
//! | `peers`, `calls`, `wire` | Requests between nodes |
//! | `status`, `metrics` | Status and metrics |
//!
//! All background work waits for a change of its writer, so a shard with empty journals sets no
//! timer and sends nothing.

mod access;
mod backoff;
mod budget;
mod calls;
mod context;
mod exchange;
mod leader;
mod lifecycle;
mod metrics;
mod outbox;
mod peers;
mod proposal;
mod registry;
pub mod requests;
mod rounds;
mod rows;
mod service;
mod spool;
mod status;
mod wire;
mod writer;

pub use metrics::EventualMetrics;
pub use service::CrdtReplicaService;
