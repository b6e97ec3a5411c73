//! Decides which keyspaces a backup covers, and names everything else.

use std::time::Duration;

use quorate_archive::{Keyspace, Omission, Selection};
use quorate_client::api::{CrdtType, KeyspaceMode, KeyspaceStatus, MapKeyspace, MirrorCheckpoint};
use tokio::time::{Instant, sleep};

use crate::error::{Error, Result};
use crate::standby::checkpoint_of;
use crate::transfer::Cluster;
use crate::users::USERS;

/// What a backup of keyspaces does not contain.
const NEVER_COVERED: [(&str, &str); 2] = [
    (USERS, "see kvctl backup create --users"),
    ("leases and locks", "their keys are stored, but restored only with --keep-leased"),
];

const PROMOTING: &str = "being promoted";
const UNCOPIED: &str = "a standby without a complete copy";

const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
const SETTLE_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn omission(name: &str, reason: &str) -> Omission {
    Omission { name: name.to_owned(), reason: reason.to_owned() }
}

pub(crate) fn inexact_copy(keyspace: &str) -> Omission {
    omission(keyspace, "only the updates, if any, that no reachable node had")
}

pub(crate) fn is_crdt(keyspace: &MapKeyspace) -> bool {
    keyspace.crdt_type() != CrdtType::Unspecified
}

/// Returns whether `later` is `earlier`, and no restore, new mirror or recovery lies in between.
fn continues(earlier: &MapKeyspace, later: &MapKeyspace) -> bool {
    let origin = |it: &MapKeyspace| (it.id, it.min_revision, it.standby_epoch, it.recovered);
    origin(earlier) == origin(later)
}

/// Returns whether the change history leads from `earlier` to `later`, unless it was trimmed. It
/// has the imports of mirrors and outlasts switchovers, whereas a restore or recovery ends it.
fn shares_history(earlier: &MapKeyspace, later: &MapKeyspace) -> bool {
    let is_same = (earlier.id, earlier.recovered) == (later.id, later.recovered);
    continues(earlier, later) || is_same && later.standby_epoch != 0
}

/// The keyspaces of one backup.
#[derive(Debug)]
pub(crate) struct Coverage {
    pub keyspaces: Vec<Keyspace>,
    pub omitted: Vec<Omission>,
    /// The size of the keyspaces that need a base, if the cluster knows it.
    pub base_bytes: Option<u64>,
}

impl Coverage {
    /// Lists the keyspaces. Those that do not continue one in `previous` need a base.
    pub async fn read(
        cluster: &Cluster,
        selection: &Selection,
        previous: &[Keyspace],
    ) -> Result<Coverage> {
        let statuses = cluster.keyspaces().await?;
        let mut modes = statuses.iter().flat_map(|it| &it.keyspace).map(MapKeyspace::mode);
        let checkpoints = match modes.any(|mode| mode == KeyspaceMode::Standby) {
            true => cluster.retry(|| cluster.client().list_mirrors()).await?.checkpoints,
            false => Vec::new(),
        };
        Ok(Coverage::new(statuses, &checkpoints, selection, previous))
    }

    /// Like [`Coverage::read`], but waits briefly for a switchover or promotion. Leaving out one of
    /// the `previous` keyspaces would cost it the times since their backup.
    pub async fn settled(
        cluster: &Cluster,
        selection: &Selection,
        previous: &[Keyspace],
    ) -> Result<Coverage> {
        let until = Instant::now() + SETTLE_TIMEOUT;
        let is_changing = |it: &Omission| {
            [PROMOTING, UNCOPIED].contains(&it.reason.as_str())
                && previous.iter().any(|known| known.definition.name == it.name)
        };
        loop {
            let coverage = Coverage::read(cluster, selection, previous).await?;
            if !coverage.omitted.iter().any(is_changing) || Instant::now() >= until {
                return Ok(coverage);
            }
            sleep(SETTLE_INTERVAL).await;
        }
    }

    fn new(
        statuses: Vec<KeyspaceStatus>,
        checkpoints: &[MirrorCheckpoint],
        selection: &Selection,
        previous: &[Keyspace],
    ) -> Coverage {
        let (mut keyspaces, mut omitted, mut base_bytes) = (Vec::new(), Vec::new(), Some(0));
        let existing = || statuses.iter().flat_map(|status| &status.keyspace);
        for Keyspace { definition, .. } in previous {
            if !existing().any(|it| it.name == definition.name) {
                omitted.push(omission(&definition.name, "dropped since the previous backup"));
            }
        }
        for name in &selection.keyspaces {
            if !existing().any(|it| it.name == *name) && !omitted.iter().any(|it| it.name == *name)
            {
                omitted.push(omission(name, "no such keyspace"));
            }
        }
        for status in statuses {
            let Some(definition) = status.keyspace else { continue };
            if let Some(reason) = reason_to_omit(&definition, checkpoints, selection) {
                omitted.push(omission(&definition.name, reason));
                continue;
            }
            let base = !previous.iter().any(|it| shares_history(&it.definition, &definition));
            if base {
                base_bytes = base_bytes.zip(status.bytes).map(|(sum, bytes)| sum + bytes);
            }
            keyspaces.push(Keyspace { definition, shards: status.shards, base, inexact: false });
        }
        Coverage { keyspaces, omitted, base_bytes }
    }

    /// Completes the lists from one that was read after the cut. Its definitions have every list
    /// value that a stored key needs.
    pub fn confirm(&mut self, mut later: Coverage) -> Result<()> {
        for keyspace in &mut self.keyspaces {
            let is_same = |it: &Keyspace| continues(&keyspace.definition, &it.definition);
            let Some(index) = later.keyspaces.iter().position(is_same) else {
                return Err(Error::Aborted(format!(
                    "keyspace {} was dropped or replaced during the backup",
                    keyspace.definition.name
                )));
            };
            let Keyspace { definition, shards, .. } = later.keyspaces.remove(index);
            (keyspace.definition, keyspace.shards) = (definition, shards);
        }
        let new = later.keyspaces.iter().map(|it| &it.definition.name);
        let new = new.map(|name| omission(name, "created during this backup"));
        for omitted in new.chain(later.omitted) {
            if !self.omitted.iter().any(|it| it.name == omitted.name) {
                self.omitted.push(omitted);
            }
        }
        self.omitted.extend(NEVER_COVERED.map(|(name, reason)| omission(name, reason)));
        Ok(())
    }
}

fn reason_to_omit(
    keyspace: &MapKeyspace,
    checkpoints: &[MirrorCheckpoint],
    Selection { keyspaces, exclude }: &Selection,
) -> Option<&'static str> {
    match keyspace.mode() {
        _ if exclude.contains(&keyspace.name) => Some("excluded"),
        _ if !keyspaces.is_empty() && !keyspaces.contains(&keyspace.name) => Some("not selected"),
        KeyspaceMode::Restoring => Some("being restored"),
        KeyspaceMode::Promoting => Some(PROMOTING),
        KeyspaceMode::Standby if checkpoint_of(keyspace, checkpoints).is_none() => Some(UNCOPIED),
        KeyspaceMode::Active | KeyspaceMode::ReadOnly | KeyspaceMode::Standby => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keyspace(id: u32, name: &str) -> MapKeyspace {
        MapKeyspace { id, name: name.into(), ..Default::default() }
    }

    fn cover(keyspaces: &[MapKeyspace], previous: &[Keyspace]) -> Coverage {
        let status = |it| KeyspaceStatus { keyspace: Some(it), ..Default::default() };
        let statuses = keyspaces.iter().cloned().map(status).collect();
        Coverage::new(statuses, &[], &Selection::default(), previous)
    }

    #[test]
    fn a_recreated_or_restored_keyspace_needs_a_new_base() {
        let first = cover(&[keyspace(1, "a"), keyspace(2, "b"), keyspace(3, "c")], &[]);
        let restored = MapKeyspace { min_revision: 9, ..keyspace(3, "c") };
        let next = cover(&[keyspace(1, "a"), keyspace(4, "b"), restored], &first.keyspaces);
        assert_eq!(Vec::from_iter(next.keyspaces.iter().map(|it| it.base)), [false, true, true]);
    }

    #[test]
    fn a_promoted_keyspace_needs_a_new_base_only_after_a_recovery() {
        let first = cover(&[keyspace(1, "a")], &[]);
        for (recovered, base) in [(0, false), (7, true)] {
            let promoted = MapKeyspace { standby_epoch: 2, recovered, ..keyspace(1, "a") };
            assert_eq!(cover(&[promoted], &first.keyspaces).keyspaces[0].base, base);
        }
    }

    #[test]
    fn incomplete_keyspaces_are_left_out() {
        for mode in [KeyspaceMode::Restoring, KeyspaceMode::Promoting, KeyspaceMode::Standby] {
            let coverage = cover(&[MapKeyspace { mode: mode.into(), ..keyspace(1, "a") }], &[]);
            assert!(coverage.keyspaces.is_empty());
            assert_eq!(coverage.omitted[0].name, "a");
        }
    }

    #[test]
    fn changes_during_a_backup_are_noticed() {
        let mut coverage = cover(&[keyspace(1, "a")], &[]);
        coverage.confirm(cover(&[keyspace(1, "a"), keyspace(2, "b")], &[])).unwrap();
        assert_eq!(coverage.omitted[0], omission("b", "created during this backup"));
        assert!(coverage.confirm(cover(&[keyspace(3, "a")], &[])).unwrap_err().is_conflict());
    }
}
