//! The requests of the etcd API, evaluated on the rows of an etcd keyspace.
//!
//! Such a keyspace has one shard and no exclusive intents. Its changes therefore have the same
//! order by time and by revision. Keys, revisions, change rows and leases are those of the native
//! API. All reads may block on the disk.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `deferred` | References to large values, in place of the values |
//! | `rows` | Keys and changes by revision |
//! | `range` | Counting, filtering and sorting a range |
//! | `txn` | Compares, branches and writes |

mod deferred;
mod range;
mod rows;
mod txn;

pub use deferred::{Deferred, key_values, loaded_len};
pub use range::{Extent, Listing};
pub use rows::{EtcdFailure, EtcdRows, EventPage, Position};
pub use txn::Evaluator;
pub(crate) use txn::Mutation;
