//! The change history of a shard: one row per change, ordered by time and key.
//!
//! While a shard records, it has a row for every change after its compaction point. The rows of a
//! key are linked from newest to oldest, starting at its record or else at its deletion marker.

mod changes;
mod counter;
mod past;
pub(crate) mod row;
mod state;
mod write;

pub(crate) use changes::changes_in;
pub use changes::{ChangePage, ChangePosition, read_changes};
pub use counter::RevisionCounter;
pub use past::{PastRows, PastScan};
pub use row::ChangeEvent;
pub use state::{HistoryError, HistoryState, RevisionBounds};
