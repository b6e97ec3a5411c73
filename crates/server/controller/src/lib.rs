//! The cluster controller: node joins, replica moves, splits, merges and leader placement.
//!
//! The cluster map holds the desired placement. Each node reconciles its replicas with it.
//!
//! | Module | Runs on | Purpose |
//! |---|---|---|
//! | `admin`, `join` | meta leader | Turn admin and join requests into map changes |
//! | `scheduler`, `seals` | meta leader | Drive moves, splits, merges and keyspace changes |
//! | `reports` | meta leader | Collect the state of all replicas |
//! | `keyspaces` | every node | List keyspaces, and wait for changes to them |
//! | `map_fetcher`, `map_updater` | every node | Obtain, persist and install the latest map |
//! | `reconciler`, `split_merge` | every node | Create and delete local replicas |
//! | `recovery` | every node | Take over shards that have lost their majority |
//! | `creation_mark` | every node | Tell missed replicas from lost ones |
//! | `split_keys`, `split_search` | shard leaders | Offer the meta leader places to split at |
//! | `leadership` | every node | Transfer leaderships |
//! | `consistency_checker` | every node | Detect damaged and divergent replicas |
//! | `repair` | every node | Repair damaged rows from other replicas |
//!
//! The state of a move, split or merge is held only in the map and the affected groups, so it
//! resumes after any crash.
//!
//! The pure functions of `quorate-placement` plan changes, and the state machine validates them.
//! This crate gathers their input, proposes their output and waits for the result.

mod admin;
pub mod consistency_checker;
mod context;
mod creation_mark;
mod grpc;
mod join;
mod keyspaces;
pub mod leadership;
mod map_fetcher;
mod map_updater;
mod peers;
mod reconciler;
mod recovery;
pub mod repair;
mod reports;
pub mod scheduler;
mod seals;
mod split_keys;
mod split_merge;
mod split_search;
mod throttle;

pub use context::ControllerContext;
pub use grpc::ControllerService;
pub use map_fetcher::{MapFetcher, MapSourceHint, check_fetched};
pub use map_updater::MapUpdater;
pub use peers::{ConnectedPeers, peer_targets};
pub use reconciler::ReplicaReconciler;
pub use throttle::{ClientLoad, CopyRateLimiter, Load, LoadMonitor, is_ahead_of_log, may_throttle};
