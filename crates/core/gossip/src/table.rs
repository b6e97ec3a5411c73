//! One record per member, the order of records, and the summaries that two tables compare.

use std::collections::BTreeMap;

use quorate_proto::raft::v1::GossipRecord;
use quorate_proto::v1::MemberState;

/// Returns the key by which a newer record replaces an older one.
///
/// Suspect and down rank equally, because each node runs its own suspicion timer. Both outrank any
/// revision, so that a node that can send but not receive does not revive itself by reporting load.
pub(crate) fn rank(record: &GossipRecord) -> (u64, u64, u64) {
    let severity = match record.state() {
        MemberState::Unspecified | MemberState::Alive => 0,
        MemberState::Suspect | MemberState::Down => 1,
        MemberState::Left => 2,
    };
    (record.version, severity, record.revision)
}

/// Part of the wire format: nodes compare these hashes.
fn hash(record: &GossipRecord) -> u64 {
    let (version, severity, revision) = rank(record);
    [record.node_id, version, severity, revision].into_iter().fold(0, mix)
}

fn mix(state: u64, word: u64) -> u64 {
    let product = u128::from(state ^ word) * 0x9e37_79b9_7f4a_7c15;
    (product >> 64) as u64 ^ product as u64
}

/// The records of all members, including the local node.
#[derive(Debug, Default)]
pub(crate) struct Table {
    /// Each record with its hash.
    records: BTreeMap<u64, (GossipRecord, u64)>,
    checksum: u64,
    changes: u64,
}

impl Table {
    pub fn get(&self, node: u64) -> Option<&GossipRecord> {
        self.records.get(&node).map(|(record, _)| record)
    }

    pub fn is_alive(&self, node: u64) -> bool {
        self.get(node).is_some_and(|record| record.state() == MemberState::Alive)
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &GossipRecord> {
        self.records.values().map(|(record, _)| record)
    }

    pub fn insert(&mut self, record: GossipRecord) {
        let hash = hash(&record);
        let replaced = self.records.insert(record.node_id, (record, hash));
        self.checksum ^= hash ^ replaced.map_or(0, |(_, hash)| hash);
        self.changes += 1;
    }

    pub fn remove(&mut self, node: u64) {
        self.checksum ^= self.records.remove(&node).map_or(0, |(_, hash)| hash);
        self.changes += 1;
    }

    pub fn changes(&self) -> u64 {
        self.changes
    }

    pub fn checksum(&self) -> u64 {
        self.checksum
    }

    /// Summarizes the table in `len` bytes, at least one. A difference that one salt hides shows up
    /// with another.
    pub fn digest(&self, len: usize, salt: u64) -> Vec<u8> {
        let mut digest = vec![0; len];
        for (node, (_, hash)) in &self.records {
            digest[(node % len as u64) as usize] ^= mix(*hash, salt) as u8;
        }
        digest
    }

    /// Returns the members whose records may differ from those in another table's digest.
    pub fn differences(&self, theirs: &[u8], salt: u64) -> Vec<u64> {
        if theirs.is_empty() {
            return Vec::new();
        }
        let ours = self.digest(theirs.len(), salt);
        let differs = |node: &u64| {
            let at = (node % theirs.len() as u64) as usize;
            ours[at] != theirs[at]
        };
        self.records.keys().copied().filter(differs).collect()
    }
}
