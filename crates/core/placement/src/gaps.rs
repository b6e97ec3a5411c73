//! What the existing backups and mirrors do not protect, as far as the cluster map shows it.

use quorate_proto::keyspace::{EARLIER_REVERT_HOLD, MIRROR_HOLD_PREFIX, REVERT_HOLD, STANDBY_HOLD};
use quorate_proto::v1::{ClusterMap, KeyspaceMode, MapKeyspace};
use quorate_util::units::format_unix_ms;

/// How far a keyspace's last backup may trail the newest one. Each can have its own daily job.
const BACKUP_SPREAD_MS: u64 = 26 * 3_600_000;

/// The kind of a [`Gap`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GapKind {
    /// Changes were dropped before the owner of a hold had read them.
    HoldOverrun,
    /// The backups lack some times.
    BackupGap,
    /// The backups have only other keyspaces.
    NotBackedUp,
    /// The mirrors have only other keyspaces.
    NotMirrored,
}

impl GapKind {
    /// Returns the name in metrics and, in upper case, in problems.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::HoldOverrun => "hold_overrun",
            Self::BackupGap => "backup_gap",
            Self::NotBackedUp => "not_backed_up",
            Self::NotMirrored => "not_mirrored",
        }
    }
}

/// A gap in the protection of a keyspace.
#[derive(Debug)]
pub struct Gap {
    /// What is missing.
    pub kind: GapKind,
    /// The keyspace. In a standby, it can be one of the source.
    pub keyspace: String,
    /// The rest of a sentence that starts with the keyspace.
    pub detail: String,
}

/// Lists the gaps, by kind. A cluster without backups and mirrors has none.
#[must_use]
pub fn find(map: &ClusterMap) -> Vec<Gap> {
    let in_use = |it: &&MapKeyspace| !it.is_dropping() && it.mode() != KeyspaceMode::Restoring;
    let keyspaces = Vec::from_iter(map.all_keyspaces().filter(in_use));
    let last_backup = keyspaces.iter().map(|it| it.backed_up).max().unwrap_or(0);
    let has_mirror = keyspaces.iter().any(|it| !is_standby(it) && is_mirrored(it));
    let mut gaps = Vec::new();
    let mut add = |kind, name: &str, detail| gaps.push(Gap { kind, keyspace: name.into(), detail });
    for keyspace in keyspaces {
        let MapKeyspace { name, holds, backed_up, .. } = keyspace;
        let is_revert = |name: &str| [REVERT_HOLD, EARLIER_REVERT_HOLD].contains(&name);
        for hold in holds.iter().filter(|it| it.overrun && !is_revert(&it.name)) {
            let effect = match hold.name.as_str() {
                STANDBY_HOLD => "it cannot be promoted until its mirror catches up",
                name if name.starts_with(MIRROR_HOLD_PREFIX) => "its mirror may copy it again",
                _ => "its backups will have a gap",
            };
            let (time, hold) = (show(hold.time), &hold.name);
            let detail =
                format!("has dropped changes after {time} despite hold {hold}, so {effect}");
            add(GapKind::HoldOverrun, name, detail);
        }
        if let Some(gap) = keyspace.backup_gap {
            let [after, until] = [gap.after, gap.until].map(show);
            add(
                GapKind::BackupGap,
                name,
                format!("has a gap in its backups from {after} to {until}"),
            );
        }
        if *backed_up == 0 && last_backup != 0 {
            add(GapKind::NotBackedUp, name, "is in no backup, unlike others".into());
        } else if (last_backup - backed_up) >> 16 > BACKUP_SPREAD_MS {
            add(GapKind::NotBackedUp, name, format!("is in no backup since {}", show(*backed_up)));
        }
        if is_standby(keyspace) {
            for it in &keyspace.mirror_omissions {
                let detail = format!("of the source is not mirrored: {}", it.reason);
                add(GapKind::NotMirrored, &it.keyspace, detail);
            }
        } else if has_mirror && !is_mirrored(keyspace) {
            add(GapKind::NotMirrored, name, "has no mirror, unlike others".into());
        }
    }
    // Several mirrors of one source can leave out the same keyspace.
    gaps.sort_by(|a, b| (a.kind, &a.keyspace).cmp(&(b.kind, &b.keyspace)));
    gaps.dedup_by(|a, b| a.keyspace == b.keyspace && a.detail == b.detail);
    gaps
}

fn is_standby(keyspace: &MapKeyspace) -> bool {
    matches!(keyspace.mode(), KeyspaceMode::Standby | KeyspaceMode::Promoting)
}

fn is_mirrored(keyspace: &MapKeyspace) -> bool {
    keyspace.holds.iter().any(|hold| hold.name.starts_with(MIRROR_HOLD_PREFIX))
}

fn show(log_time: u64) -> String {
    format_unix_ms(log_time >> 16)
}
