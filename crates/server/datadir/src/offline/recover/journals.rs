//! Recovers the unsettled updates of CRDT shards.
//!
//! The replica that is kept receives every surviving update that can still be settled. The others
//! depend on a lost update and would block a handover forever, so they are set aside. After the
//! start, the old writers are closed in the usual way: by a handover, or because their directory is
//! given up.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use prost::Message;
use quorate_crdt::{Frontier, Ledger, Update};
use quorate_proto::raft::v1::CrdtSettle;
use quorate_proto::v1::ClusterMap;
use quorate_raft::{GroupId, ReplicaId};
use quorate_storage::journal::{RecoveredJournal, RecoveredJournals, replace_journals};
use quorate_storage::{Database, StorageError};

use crate::offline::inspect::Journal;

/// What a recovery does with the unsettled updates of a CRDT shard.
pub struct UnsettledUpdates {
    /// The shard.
    pub shard: u64,
    /// The number of updates that depend on a lost one. They are moved to `aside/`.
    pub set_aside: usize,
    /// The nodes of the open writers whose journal is lost or damaged, by writer.
    pub lost_journals: BTreeMap<u64, u64>,
    /// The other updates, in causal order.
    kept: Vec<Update>,
    /// Covers the settled and the kept updates.
    frontier: Frontier,
}

impl UnsettledUpdates {
    /// Merges the surviving `journals` of a shard whose recovered log ends with `ledger`.
    pub(super) fn merge(shard: u64, ledger: &Ledger, journals: &[&Journal]) -> Self {
        let mut frontier = ledger.frontier.clone();
        let all = journals.iter().flat_map(|journal| &journal.content);
        let mut by_origin: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for update in all.filter(|update| !frontier.contains(update.dot)) {
            by_origin.entry(update.dot.origin).or_default().insert(update.dot.sequence, update);
        }
        let mut kept = Vec::new();
        while let Some(next) = by_origin
            .values_mut()
            .find_map(|updates| updates.first_entry().filter(|it| frontier.is_ready(it.get())))
        {
            let update = next.remove();
            frontier.advance(update.dot);
            kept.push(update.clone());
        }
        let intact: BTreeSet<_> =
            journals.iter().filter(|it| !it.damaged).map(|it| it.replica_id).collect();
        let lost = ledger.writers.iter().filter(|(id, _)| !intact.contains(id));
        Self {
            shard,
            set_aside: by_origin.values().map(BTreeMap::len).sum(),
            lost_journals: lost.map(|(id, writer)| (*id, writer.node)).collect(),
            kept,
            frontier,
        }
    }

    /// Returns the number of unsettled updates that are kept.
    #[must_use]
    pub fn kept(&self) -> usize {
        self.kept.len()
    }

    pub(super) fn is_complete(&self) -> bool {
        self.set_aside == 0 && self.lost_journals.is_empty()
    }
}

/// Rewrites the `journals` of a survivor for the recovered `map`.
pub(super) fn write(
    shards: &[UnsettledUpdates],
    map: &ClusterMap,
    node: u64,
    journals: &[Journal],
    database: &Database,
    data_dir: &Path,
) -> Result<(), StorageError> {
    let mut replacements = RecoveredJournals::new();
    for UnsettledUpdates { shard, lost_journals, kept, frontier, .. } in shards {
        let mut replace = |replica, updates: Vec<&Update>, is_damaged| {
            let records = updates.into_iter().map(|update| update.encode().into()).collect();
            let key = (GroupId(*shard), ReplicaId(replica));
            replacements.insert(key, RecoveredJournal { records, is_damaged });
        };
        // The entry that closed a writer may be lost. With a journal, its node closes it again.
        for (writer, _) in lost_journals.iter().filter(|(_, host)| **host == node) {
            replace(*writer, Vec::new(), true);
        }
        for journal in journals.iter().filter(|journal| journal.shard == *shard) {
            let (usable, blocked): (Vec<_>, Vec<_>) =
                journal.content.iter().partition(|update| frontier.contains(update.dot));
            if !blocked.is_empty() {
                let name = format!("updates-{shard}-{}-{}.pb", journal.replica_id, map.epoch);
                set_aside(database, data_dir, &name, &blocked)?;
            }
            replace(journal.replica_id, usable, journal.damaged);
        }
        // A voter that is yet to be created gets the updates when the journals are handed over.
        let settled = map.shard(*shard).filter(|it| !it.is_recovering());
        if let Some(voter) =
            settled.and_then(|it| it.replicas.first()).filter(|it| it.node_id == node)
        {
            replace(voter.replica_id, kept.iter().collect(), false);
        }
    }
    replace_journals(database, data_dir, replacements)
}

/// Durably writes `updates` to `aside/name`.
fn set_aside(
    database: &Database,
    data_dir: &Path,
    name: &str,
    updates: &[&Update],
) -> Result<(), StorageError> {
    let dir = data_dir.join("aside");
    let path = dir.join(name);
    let message = CrdtSettle { updates: updates.iter().map(|update| update.to_proto()).collect() };
    fs::create_dir_all(&dir)
        .and_then(|()| File::create(&path)?.write_all(&message.encode_to_vec()))
        .map_err(|error| StorageError::io("write", &path, error))?;
    [&path, &dir, data_dir].into_iter().try_for_each(|path| database.sync_monitor().path(path))
}

#[cfg(test)]
mod tests {
    use quorate_crdt::{Dot, Origin, Writer};
    use quorate_proto::ids::Incarnation;
    use quorate_proto::v1::{MapReplica, MapShard};
    use quorate_storage::DatabaseOptions;
    use quorate_storage::journal::read_journals;

    use super::*;

    fn dot(writer: u64, sequence: u64) -> Dot {
        Origin { writer, generation: 1, nonce: 1 }.dot(sequence)
    }

    fn update(dot: Dot, dependencies: &[Dot]) -> Update {
        Update { dot, dependencies: dependencies.to_vec(), key: "key".into(), deltas: Vec::new() }
    }

    fn journal(replica_id: u64, content: Vec<Update>) -> Journal {
        let (updates, bytes, unsettled, damaged) = Default::default();
        Journal { shard: 7, replica_id, updates, bytes, unsettled, damaged, content }
    }

    #[test]
    fn updates_are_kept_unless_a_dependency_is_lost() {
        let mut ledger = Ledger::default();
        ledger.frontier.advance(dot(1, 1));
        let writer = Writer { node: 1, incarnation: Incarnation(1) };
        ledger.writers.extend([1, 2, 3].map(|id| (id, Writer { ..writer })));
        let blocked = [update(dot(2, 2), &[dot(3, 1)]), update(dot(2, 3), &[])];
        let journals = [
            journal(1, vec![update(dot(1, 1), &[]), update(dot(1, 2), &[dot(2, 1)])]),
            journal(2, [&[update(dot(2, 1), &[dot(1, 1)])], &blocked[..]].concat()),
        ];
        let merged = UnsettledUpdates::merge(7, &ledger, &journals.each_ref());
        assert_eq!((merged.kept(), merged.set_aside), (2, 2));
        assert_eq!(merged.lost_journals, [(3, 1)].into());

        let home = tempfile::tempdir().unwrap();
        let dir = home.path();
        let database = Database::open(&dir.join("sled"), DatabaseOptions::default()).unwrap();
        let mut map = ClusterMap { epoch: 9, ..ClusterMap::default() };
        let replicas = vec![MapReplica { replica_id: 1, node_id: 1, ..MapReplica::default() }];
        map.put_shard(MapShard { id: 7, keyspace: 1, replicas, ..MapShard::default() });
        write(&[merged], &map, 1, &journals, &database, dir).unwrap();
        let written = read_journals(&database, dir).unwrap().0.into_values().map(|journal| {
            let dots = journal.records.into_iter().map(|it| Update::decode(it).unwrap().dot);
            (dots.collect::<Vec<_>>(), journal.is_damaged)
        });
        assert_eq!(
            written.collect::<Vec<_>>(),
            [(vec![dot(2, 1), dot(1, 2)], false), (vec![dot(2, 1)], false), (vec![], true)]
        );
        let aside = fs::read(dir.join("aside/updates-7-2-9.pb")).unwrap();
        assert_eq!(CrdtSettle::decode(&*aside).unwrap().updates, blocked.map(|it| it.to_proto()));
    }
}
