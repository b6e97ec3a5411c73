//! The data types and replication protocol of CRDT keyspaces.
//!
//! A replica's state is its settled rows, which come from the Raft log, plus the updates in its
//! journal. This crate does no I/O and reads no clock, so a simulator can run all of it.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `dot`, `update`, `frontier` | Updates and their causal order |
//! | `cell`, [`cell_key`], `rows` | The state of one member, and its storage |
//! | `ledger`, `command`, `apply` | What the Raft log decides |
//! | `schema`, `request`, `token`, [`limits`] | Validation, contexts and `seen` values |
//! | `view`, `query`, `prepare` | Reads and updates over rows and journal |
//! | `backup` | Exports and imports |
//! | [`calm`] | Which operations coordinate |
//! | [`replica`] | The protocol between writers, their journals and the log |

mod apply;
mod backup;
pub mod calm;
mod cell;
pub mod cell_key;
mod command;
mod dot;
mod error;
mod frontier;
mod ledger;
pub mod limits;
mod prepare;
mod query;
pub mod replica;
mod request;
mod rows;
mod schema;
mod token;
mod update;
mod view;

#[cfg(test)]
mod oracle;
#[cfg(test)]
mod tests;

pub use backup::{check_import, clear_page};
pub use cell::{Cell, Sibling};
pub use command::{Applied, Command, Rejected};
pub use dot::{Dot, Origin, dots_from_proto, dots_to_proto};
pub use error::Malformed;
pub use frontier::Frontier;
pub use ledger::{Ledger, Writer};
pub use prepare::Refusal;
pub use query::Verdict;
pub use request::{Changes, check_key, check_list, check_read, check_threshold};
pub use rows::{MemoryRows, Rows, RowsMut};
pub use schema::Schema;
pub use token::Seen;
pub use update::{Delta, Effect, Heads, Update};
pub use view::{Overlay, View};
