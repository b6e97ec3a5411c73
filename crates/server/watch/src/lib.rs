//! Streams the changes of a keyspace.
//!
//! The node creates one [`WatchService`], serves it to its peers, and calls
//! [`watch`](WatchService::watch) for each request that it has authorized.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `keys`, `page`, `token` | Sets of keys, positions in the history, and resume tokens |
//! | `merge` | A watch's position in each shard, and the order of its events |
//! | `feed`, `ring`, `index` | A shard's recent changes, and the watches that wait for them |
//! | `cohort`, `batch` | Events that are merged and encoded once for many watches |
//! | `replica`, `source` | Reading a page from a local replica, or from any current one |
//! | `pump` | The task that fills a feed and closes its shard's time |
//! | `plan`, `schedule`, `watch` | One watch: its request, its timers and its loop |
//! | `hub`, `service`, `metrics` | What a node's watches share, and the entry points |
//!
//! The modules of the first four rows do no I/O. Nothing here is durable.

mod batch;
mod cohort;
mod feed;
mod hub;
mod index;
mod keys;
mod merge;
mod metrics;
mod page;
mod plan;
mod pump;
mod replica;
mod ring;
mod schedule;
mod service;
mod source;
mod token;
mod watch;

pub use batch::SharedResponse;
pub use hub::WatchLimits;
pub use metrics::WatchMetrics;
pub use service::{WatchService, WatchStream};

#[cfg(test)]
mod tests;
