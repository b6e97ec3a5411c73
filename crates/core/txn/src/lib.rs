//! The commit protocol of transactions across shards: two-phase commit over Raft groups. See
//! docs/internals/transactions.md for its invariants.
//!
//! This crate does no I/O. A node and the simulator in `tests/` each implement [`Environment`] and
//! run the same [`Protocol`] on it. To keep the simulator deterministic, use only tokio's clock,
//! ordered collections and biased selects.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `protocol`, `node` | The entry points, and the state that they share |
//! | `environment`, `event` | What the protocol needs from a node, and what it reports |
//! | `coordinator` | Attempts: Prepare everywhere, evaluate, Decide |
//! | `turns` | Queueing conflicting transactions before their first attempt |
//! | `participant` | Prepare in one shard |
//! | `proposer` | Proposing the Prepares and Resolves of a shard together |
//! | `wait_queue`, `locks` | Who waits for whom, and who gives way |
//! | `delivery` | Sending Resolve to the participants |
//! | `recovery` | Finishing the work of a lost coordinator |
//! | `barrier` | Ranking and releasing the intent of a strict cut |
//! | `batch`, `routing`, `ceiling` | Batching, finding participants, bounding log time |

mod barrier;
mod batch;
mod ceiling;
mod coordinator;
mod delivery;
mod environment;
mod event;
mod locks;
mod node;
mod participant;
mod proposer;
mod protocol;
mod recovery;
mod routing;
mod turns;
mod wait_queue;

pub use barrier::cut_priority_us;
pub use coordinator::{Committed, Transaction};
pub use environment::{Applied, Environment, Replica};
pub use event::{AbortCause, Event};
pub use locks::{contended_key, key_locks};
pub use protocol::Protocol;
pub use wait_queue::{WaitKind, WaitQueues, WaitTicket, Waiter};
