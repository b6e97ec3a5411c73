//! The replicated state machine, which applies committed log entries to the rows of a Raft group.
//!
//! All replicas must produce identical rows, whose digests are compared. This crate therefore uses
//! no clock other than the entry's log time, no randomness, no hash maps and no floats. Its
//! in-memory state can always be rebuilt from the rows.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`command`], `response` | The input and output of apply |
//! | `machine` | [`StateMachine`]: checks ownership and sessions, and dispatches commands |
//! | `execute` | Conditions and atomicity of a write |
//! | `operation` | Put, delete and the other operations, one file each |
//! | `row_kind` | How rows are loaded, split and merged, one file per kind |
//! | `sessions` | Deduplication of retried writes |
//! | `session_id`, `session_key` | Generating and signing session ids |
//! | `map`, [`map_rules`], `map_state` | Lookups, validation and storage of the cluster map |
//! | `record`, `cached_response`, `codec` | Row formats |
//! | `summary` | Redacted commands for log inspection |
//! | `log_time` | The hybrid logical clock: [`LogTime`] |
//! | `rows` | The interface to storage: [`RowTransaction`] |
//!
//! An [`ApplyError`] stops the replica, because continuing would make it diverge. Failures caused
//! by the client or by the current state, including malformed commands, are returned as responses.

mod cached_response;
mod codec;
pub mod command;
mod error;
mod execute;
mod log_time;
mod machine;
mod map;
pub mod map_rules;
mod map_state;
mod operation;
mod record;
mod response;
mod row_kind;
mod rows;
mod session_id;
mod session_key;
mod sessions;
mod summary;

#[cfg(test)]
mod tests;

pub use error::{ApplyError, DecodeError};
pub use execute::check_write;
pub use log_time::{CLOCK_SKEW_MAX_MS, LogTime, median, next_stamp};
pub use machine::{AppliedEntry, Ownership, StateMachine};
pub use map::{Map, voters_of};
pub use map_state::rows_of_map;
pub use operation::{NotANumber, OperationResult, PreviousValue, ReadValue};
pub use record::Record;
pub use response::{CommandResponse, Rejection, SessionLimitExceeded, WriteResult};
pub use row_kind::{inherited_rows, meta::Seal, row_destination, session::ResponseSummary};
pub use rows::{MemoryRows, RowTransaction};
pub use session_id::{CreationBounds, SessionId, SessionIdGenerator, WriteKey};
pub use session_key::{ClientTag, SessionKey};
pub use sessions::SessionLimits;
pub use summary::{ActionSummary, CommandSummary, OperationSummary};
