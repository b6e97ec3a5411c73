//! Runs leases and locks on a node.
//!
//! A lease is a row in its *home* shard, which owns the lease's id as a key. A lock is a key with a
//! lease. The node creates one [`LeaseService`], calls it for its clients and serves it to its
//! peers. Writes with a lease or a fence are in `quorate-router`.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `service` | The entry points for handlers, the store and peers |
//! | `leases`, `locks` | A client's request: validation, ownership, and its calls to shards |
//! | `router` | Reaching the leader of a shard through elections, splits and merges |
//! | `leader` | Those calls on the leader, and the queues of locks |
//! | `sweeper` | Expiry, and deleting the keys of leases that ended in other shards |
//! | `change` | Changing the leases of a shard that this node leads |
//! | `metrics` | Metrics |
//!
//! Nothing here is durable. A new leader finds all unfinished work in the shard's rows.

mod change;
mod leader;
mod leases;
mod locks;
mod metrics;
mod router;
mod service;
mod sweeper;

pub use metrics::LeaseMetrics;
pub use service::LeaseService;
pub(crate) use sweeper::{GRACE, LeaseJobs};
