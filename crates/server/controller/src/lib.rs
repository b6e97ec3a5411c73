//! How a cluster changes its nodes and moves its replicas. The map says what shall be, and each
//! party makes its part so:
//!
//! ```text
//!  operator ── order ─┐    leader of the meta group          leader of a shard
//!  new node ── door ──┴──▶ map ◀── mover ── Reshape ───────▶ learner, then joint change
//!                           │        └───── Survey ────────▶ every node
//!                           └─ log, or Fetcher ─▶ every node: Holdings create and delete replicas
//! ```
//!
//! Nothing of a move is remembered outside the map and the members of its group, so it continues
//! after any crash of anyone. So does a split or a merge: the mover has the parents sealed, and
//! each node makes the children of its own rows.
//!
//! **Boundary.** What is to be done is decided by the pure functions of `quorate-placement`, and
//! whether a map may follow another by the state machine. This crate asks, proposes and waits.

mod admin;
pub mod consistency_checker;
mod context;
mod grpc;
mod join;
pub mod leadership;
mod map_fetcher;
mod map_updater;
mod peers;
mod reconciler;
mod reports;
pub mod scheduler;
mod seals;
mod split_merge;
mod throttle;

pub use context::{ControllerContext, META};
pub use grpc::ControllerService;
pub use map_fetcher::{MapFetcher, MapSourceHint, check_fetched};
pub use map_updater::MapUpdater;
pub use peers::{ConnectedPeers, peer_targets};
pub use reconciler::ReplicaReconciler;
pub use throttle::{ClientLoad, CopyRateLimiter, LoadMonitor, is_ahead_of_log, may_throttle};
