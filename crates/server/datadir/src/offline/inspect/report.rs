//! The inspection report. Field names are part of the stable JSON output.

use std::collections::BTreeMap;

use quorate_multiraft::OpenReplicaError;
use quorate_state_machine::ApplyError;
use quorate_storage::StorageError;
use serde::Serialize;

/// The report on a data directory.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The path, as given by the caller.
    pub data_dir: String,
    /// The node that it belongs to.
    pub node_id: u64,
    /// The directory's random id, as 32 hexadecimal digits.
    pub incarnation: String,
    /// Number of starts on this directory.
    pub boot_counter: u64,
    /// Whether the node belongs to a cluster.
    pub formed: bool,
    /// The cluster id, as 32 hexadecimal digits. This and the next four fields require `formed`.
    pub cluster_id: Option<String>,
    /// The name of the cluster.
    pub cluster_name: Option<String>,
    /// The initial members, ordered by node id.
    pub members: Option<Vec<Member>>,
    /// Initial number of shards, excluding the meta group.
    pub shards: Option<u32>,
    /// Initial replication factor.
    pub replicas: Option<u32>,
    /// Format version of each part, by name.
    pub formats: BTreeMap<&'static str, u32>,
    /// The back end of the log, `sled` or `file`; `None` while there is no log.
    pub log_store: Option<&'static str>,
    /// The log of all groups; `None` if there is none or it cannot be read.
    pub log: Option<LogSummary>,
    /// The epoch of the newest cluster map that the node knew; `None` if there is none.
    pub map_epoch: Option<u64>,
    /// How the last run ended, if known: `clean`, `killed` or `may_have_lost` (killed, and the
    /// machine has since rebooted).
    pub last_run: Option<&'static str>,
    /// The groups, ordered by shard id. Shard 0 is the meta group.
    pub groups: Vec<Group>,
    /// The problems found.
    pub problems: Vec<Problem>,
    /// Whether `problems` is empty.
    pub sound: bool,
}

/// An initial member of the cluster.
#[derive(Clone, Debug, Serialize)]
pub struct Member {
    /// The node.
    pub node_id: u64,
    /// Its incarnation: 32 hexadecimal digits.
    pub incarnation: String,
}

/// The log of all groups.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct LogSummary {
    /// The first record that could be read; `None` if there is none.
    pub first_record: Option<u64>,
    /// The last record that could be read.
    pub last_record: Option<u64>,
    /// Stored size of the log, including obsolete records.
    pub bytes: u64,
    /// Whether the log ends in a partial record from an interrupted write. This is not damage.
    pub unfinished_record: bool,
}

/// One replica of a group.
#[derive(Clone, Debug, Serialize)]
pub struct Group {
    /// The shard; 0 is the meta group.
    pub shard: u64,
    /// The replica of this node; `None` if neither its log nor its state could be read.
    pub replica_id: Option<u64>,
    /// The current term, or `None` if the log is unreadable.
    pub term: Option<u64>,
    /// The replica voted for in this term, if any and if the log is readable.
    pub vote: Option<u64>,
    /// A lower bound on the commit index: the highest of the stored commit index, the checkpoint's
    /// index and, for a sole voter, the last index.
    pub commit: Option<u64>,
    /// Its part of the log.
    pub log: GroupLog,
    /// The last checkpoint. This and the optional fields below are `None` if the state is
    /// unreadable.
    pub checkpoint: Option<Checkpoint>,
    /// The voters of the group as of the checkpoint.
    pub voters: Option<Vec<Voter>>,
    /// Live rows of all kinds. Like the fields below, this is as of the checkpoint.
    pub rows: Option<u64>,
    /// Live user keys.
    pub keys: Option<u64>,
    /// Bytes of these keys and their records.
    pub bytes: Option<u64>,
    /// Number of client sessions, or `None` if their rows are unreadable.
    pub sessions: Option<u64>,
    /// The digest of all live rows as recorded in the header, as 32 hexadecimal digits.
    pub digest: Option<String>,
    /// The digest recomputed from the rows, or `None` if any is unreadable.
    pub digest_computed: Option<String>,
    /// Whether it can be trusted.
    pub health: Health,
}

/// The entries of a group that the log holds.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct GroupLog {
    /// The index of the first entry; `None` if there is none.
    pub first: Option<u64>,
    /// The index of the last entry.
    pub last: Option<u64>,
    /// Size of these entries, as counted by the Raft core.
    pub bytes: u64,
}

/// A checkpoint of a group's state.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Checkpoint {
    /// The checkpoint's sequential number.
    pub number: u64,
    /// The index of the last entry applied in it; 0 if there is none.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// The log time of that entry: Unix milliseconds.
    pub log_time_ms: u64,
    /// The counter within the millisecond.
    pub log_time_logical: u16,
}

/// A voter of a group.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Voter {
    /// The replica.
    pub replica_id: u64,
    /// Its node.
    pub node_id: u64,
}

/// Whether a replica can be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Health {
    /// No damage was found.
    Ok,
    /// The log of the node is damaged: term, vote, commit and entries are those of the last record
    /// that could be read.
    LogIncomplete,
    /// The replica is damaged.
    Damaged,
}

impl Health {
    /// Returns the name used in JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::LogIncomplete => "log_incomplete",
            Self::Damaged => "damaged",
        }
    }
}

/// The category of a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    /// The data is corrupt or missing.
    Damaged,
    /// The data was written by a newer version.
    NewerFormat,
    /// The operating system or the database returned an error.
    Unreadable,
}

impl From<&StorageError> for ProblemKind {
    fn from(error: &StorageError) -> Self {
        match error {
            StorageError::NewerFormat { .. } => Self::NewerFormat,
            error if error.is_damage() => Self::Damaged,
            _ => Self::Unreadable,
        }
    }
}

impl From<&ApplyError> for ProblemKind {
    fn from(error: &ApplyError) -> Self {
        match error {
            ApplyError::UnknownFeature { .. } => Self::NewerFormat,
            ApplyError::Damaged(_) => Self::Damaged,
            ApplyError::Storage(error) => error.into(),
        }
    }
}

impl From<&OpenReplicaError> for ProblemKind {
    fn from(_: &OpenReplicaError) -> Self {
        Self::Damaged
    }
}

/// A problem found in the directory.
#[derive(Clone, Debug, Serialize)]
pub struct Problem {
    /// The category.
    pub kind: ProblemKind,
    /// The affected path, relative to the data directory.
    pub file: Option<String>,
    /// The affected database tree.
    pub tree: Option<String>,
    /// The affected log record.
    pub record: Option<u64>,
    /// The shard; `None` if it concerns the whole node or is not known.
    pub shard: Option<u64>,
    /// A human-readable description.
    pub what: String,
}
