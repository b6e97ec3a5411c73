//! The requests of the Crdt service.
//!
//! A request is validated, routed to a writer of its shard, and executed on the path that
//! [`quorate_crdt::calm::classify`] chooses. Authorization and admission are up to the caller.
//!
//! | Module | Contents |
//! |---|---|
//! | `target`, `route` | Finding the shard, and a writer that can serve the request |
//! | `local`, `quorum` | What all requests do at that writer: waits, proposals and receipts |
//! | `update`, `escrow` | Updates, and the rights that a subtraction needs |
//! | `read`, `list`, `threshold` | Queries |
//! | `ordered` | Seals, erases and reclaims, which the Raft log orders |
//! | `explain` | Predictions of the above |
//! | `export`, `mode` | Backups, and the requests that a restore excludes |

mod escrow;
mod explain;
mod export;
mod list;
mod local;
mod mode;
mod ordered;
mod quorum;
mod read;
mod route;
mod target;
mod threshold;
mod update;

pub use explain::{explain, explain_from_map};
pub use export::{export, is_empty};
pub use list::list_keys;
pub use ordered::{erase, reclaim_rights, seal};
pub use read::read;
pub use threshold::await_threshold;
pub use update::update;
