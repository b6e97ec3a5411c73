//! The replicated state machine, which applies committed log entries to the rows of a Raft group.
//!
//! All replicas must produce identical rows, whose digests are compared. This crate therefore uses
//! no clock other than the entry's log time, no randomness, no hash maps and no floats. Its
//! in-memory state can always be rebuilt from the rows.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`command`], `response` | The input and output of apply |
//! | `machine` | [`StateMachine`]: decodes entries and dispatches commands |
//! | `shard_command`, `ownership` | The checks and effects of each command in a shard |
//! | `execute` | Conditions and atomicity of a write |
//! | `operation` | The effect of an operation on its key, in writes and transactions |
//! | [`program`], `user_rows` | The evaluator of transactions, and the records that it reads |
//! | `value`, `separation` | Large values in rows of their own, and the conversion to them |
//! | `change`, `expiry` | Every change to a user row, and the index of deadlines |
//! | [`overdue`] | The keys that a leader expires ahead of a write |
//! | [`history`] | Change rows, and reads in the past |
//! | [`leases`] | Leases, and the keys that are attached to them |
//! | [`etcd`] | The requests of the etcd API, on those rows |
//! | `intents`, `conflict`, `range_set` | The locks of prepared transactions |
//! | `mode` | Which requests a shard accepts: [`ModeState`] |
//! | `decisions` | Commits that other shards have yet to resolve |
//! | `crdt_rows` | The rows of CRDT shards, whose rules are in [`quorate_crdt`] |
//! | `watermark`, `txn_table` | The state that apply publishes: [`Watermark`] |
//! | `row_kind` | How rows are loaded, split and merged, one file per kind |
//! | `sessions`, `idempotency` | Deduplication of retried writes |
//! | `session_id`, `session_key` | Generating and signing session ids |
//! | `map`, [`map_rules`], `map_state` | Lookups, validation and storage of the cluster map |
//! | `record`, `cached_response`, `codec` | Row formats |
//! | [`salvage`] | The rules for rebuilding a damaged state offline |
//! | `summary` | Redacted commands for log inspection |
//! | `log_time` | The hybrid logical clock: [`LogTime`] |
//! | `rows` | The interface to storage: [`RowTransaction`] |
//!
//! An [`ApplyError`] stops the replica, because continuing would make it diverge. Failures caused
//! by the client or by the current state, including malformed commands, are returned as responses.

mod cached_response;
mod change;
mod codec;
pub mod command;
mod conflict;
mod crdt_rows;
mod decisions;
mod error;
pub mod etcd;
mod execute;
mod expiry;
pub mod history;
mod idempotency;
mod intents;
pub mod leases;
mod log_time;
mod machine;
mod map;
pub mod map_rules;
mod map_state;
mod mode;
mod operation;
pub mod overdue;
mod ownership;
pub mod program;
mod range_set;
mod record;
mod recovery;
mod response;
mod row_kind;
mod rows;
pub mod salvage;
mod separation;
mod session_id;
mod session_key;
mod sessions;
mod shard_command;
mod summary;
mod txn_table;
mod user_rows;
mod value;
mod value_owner;
mod watermark;

#[cfg(test)]
mod tests;

pub use conflict::Conflict;
pub use crdt_rows::{CrdtRows, ledger_key};
pub use decisions::{Decision, DecisionTable};
pub use error::{ApplyError, DecodeError};
pub use execute::check_write;
pub use expiry::{decode_expiry_key, expiry_key};
pub use idempotency::{IdempotencyUsage, KeyedWrite};
pub use intents::{Holder, IntentTable};
pub use log_time::{CLOCK_SKEW_MAX_MS, LogTime, median, next_stamp, stamp_after};
pub use machine::{AppliedEntry, StateMachine};
pub use map::{Map, voters_of};
pub use map_state::rows_of_map;
pub use mode::{ModeState, wrong_mode};
pub use operation::{NotANumber, OperationResult, PreviousValue, ReadValue};
pub use ownership::Ownership;
pub use quorate_crdt::check_import as check_crdt_import;
pub use quorate_proto::v1::KeyspaceMode;
pub use record::{Record, StoredRecord};
pub use recovery::{amend_recovered, raise_revision};
pub use response::{
    CommandResponse, EtcdResponse, Rejection, SessionLimitExceeded, TxnResponse, WriteResult,
};
pub use row_kind::session::{ResponseSummary, drop_expired_responses};
pub use row_kind::{inherited_rows, meta::Seal, row_destination};
pub use rows::{MemoryRows, RowTransaction, RowView};
pub use separation::{InlinePage, find_inline};
pub use session_id::{CreationBounds, SessionId, SessionIdGenerator, WriteKey};
pub use session_key::{ClientTag, SessionKey};
pub use sessions::SessionLimits;
pub use summary::{ActionSummary, CommandSummary, OperationSummary};
pub use txn_table::TxnTable;
pub use user_rows::{UserRows, cached_record, latest_record};
pub use value::{INLINE_BYTES_MAX, RowValue, ValueRef};
pub use value_owner::owned_value;
pub use watermark::Watermark;
