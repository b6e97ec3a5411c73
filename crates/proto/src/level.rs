//! The table of read levels, shared by the server, the client, metrics and kvctl.

use crate::v1::ReadLevel;

/// The properties of a read level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LevelRow {
    /// The wire value.
    pub level: ReadLevel,
    /// The name used on the command line, in metrics and in messages.
    pub name: &'static str,
    /// A short description of the guarantee.
    pub guarantee: &'static str,
    /// Whether the leader must confirm a read at this level; any replica may serve the others.
    pub needs_leader: bool,
}

/// The levels at which every Raft keyspace can be read, strongest first.
pub const LEVELS: [LevelRow; 5] = [
    LevelRow {
        level: ReadLevel::Linearizable,
        name: "linearizable",
        guarantee: "Sees every write acknowledged before it began",
        needs_leader: true,
    },
    LevelRow {
        level: ReadLevel::Lease,
        name: "lease",
        guarantee: "Linearizable if clock drift is bounded",
        needs_leader: true,
    },
    LevelRow {
        level: ReadLevel::Session,
        name: "session",
        guarantee: "Sees what this session has seen and written",
        needs_leader: false,
    },
    LevelRow {
        level: ReadLevel::Bounded,
        name: "bounded",
        guarantee: "Sees data within the requested staleness bound",
        needs_leader: false,
    },
    LevelRow {
        level: ReadLevel::Stale,
        name: "stale",
        guarantee: "Sees whatever the serving node has applied",
        needs_leader: false,
    },
];

/// Needs a change history, so it is not among the [`LEVELS`] and cannot be a keyspace's default.
const SNAPSHOT: LevelRow = LevelRow {
    level: ReadLevel::Snapshot,
    name: "snapshot",
    guarantee: "Sees all shards at one cut",
    needs_leader: false,
};

/// Appears only in receipts, so it is not among the [`LEVELS`] that a request can name.
const EVENTUAL: LevelRow = LevelRow {
    level: ReadLevel::Eventual,
    name: "eventual",
    guarantee: "Visible once committed, unless the leader fails first",
    needs_leader: true,
};

impl ReadLevel {
    /// Returns the properties of this level. An unspecified level is linearizable.
    #[must_use]
    pub const fn row(self) -> &'static LevelRow {
        &LEVELS[match self {
            Self::Snapshot => return &SNAPSHOT,
            Self::Eventual => return &EVENTUAL,
            Self::Unspecified | Self::Linearizable => 0,
            Self::Lease => 1,
            Self::Session => 2,
            Self::Bounded => 3,
            Self::Stale => 4,
        }]
    }
}

impl LevelRow {
    /// Looks up one of the [`LEVELS`] by wire value. Returns `None` for 0 and for other values.
    #[must_use]
    pub fn of_number(number: i32) -> Option<&'static LevelRow> {
        LEVELS.iter().find(|row| row.level as i32 == number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_level_has_its_own_row() {
        for row in &LEVELS {
            assert_eq!(row.level.row(), row);
            assert_eq!(LevelRow::of_number(row.level as i32), Some(row));
        }
        assert_eq!(LevelRow::of_number(0), None);
        assert_eq!(LevelRow::of_number(99), None);
        assert_eq!(ReadLevel::Unspecified.row().level, ReadLevel::Linearizable);
    }
}
