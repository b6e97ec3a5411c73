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

mod births;
mod calls;
mod door;
mod fetch;
mod holdings;
mod mover;
mod orders;
mod pace;
mod proofs;
mod seals;
mod site;
mod survey;

pub use calls::ShapeService;
pub use fetch::{Fetcher, Sighting, check_fetched};
pub use holdings::Holdings;
pub use mover::keep as keep_moving;
pub use pace::{Load, Pace, Traffic, can_wait, is_ahead_of_log};
pub use proofs::keep as keep_auditing;
pub use site::{META, Site, propose};
