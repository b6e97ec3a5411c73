//! Merging and spreading records.
//!
//! Each node pushes a change of liveness, links or delays, or a new epoch, once. That reaches most
//! nodes quickly. The comparison in each probe delivers the rest, so nothing is retransmitted.

use quorate_proto::raft::v1::{GossipMessage, GossipRecord};
use quorate_proto::v1::MemberState;
use rand::seq::SliceRandom;

use super::{Detector, PEERS_LISTED_MAX, Suspicion};
use crate::table::rank;

/// The limit on the records of one message. Later comparisons deliver the others.
const RECORDS_MAX: usize = 512;

impl Detector {
    /// Merges records, and responds with the local version of those that are outdated.
    pub(super) fn merge_all(&mut self, from: u64, records: Vec<GossipRecord>) {
        let mut outdated = Vec::new();
        for record in records {
            let (node, theirs) = (record.node_id, rank(&record));
            if self.table.get(node).is_none_or(|known| known.incarnation != record.incarnation) {
                continue;
            }
            self.merge(record);
            if self.table.get(node).is_some_and(|known| rank(known) > theirs) {
                outdated.push(node);
            }
        }
        self.send_records(from, &outdated);
    }

    /// Adopts a record if it is newer, or refutes it if it is about this node.
    pub(super) fn merge(&mut self, mut record: GossipRecord) {
        let node = record.node_id;
        let Some(known) = self.table.get(node).filter(|it| rank(it) < rank(&record)) else {
            return;
        };
        if node == self.own.node_id {
            return self.revise(|own| own.version = record.version.saturating_add(1));
        }
        if !is_accused(&record) {
            self.suspicions.remove(&node);
        } else if is_accused(known) && known.version == record.version {
            record.state = known.state;
        } else {
            // Another node's verdict is only a suspicion here: that node may have been cut off.
            record.set_state(MemberState::Suspect);
            self.suspicions.insert(node, Suspicion { since: self.now, asked: false });
        }
        if record.version > known.version && self.disconnected.contains(&node) {
            // Find out whether only this node's connection is down.
            self.due.insert(node);
        }
        record.cannot_reach.truncate(PEERS_LISTED_MAX);
        self.store(record);
    }

    /// Replaces a record, and marks it as news if it is urgent.
    pub(super) fn store(&mut self, record: GossipRecord) {
        let health = |it: &GossipRecord| (it.version, it.state, it.sync_ms);
        let differs = |it: &GossipRecord| {
            health(it) != health(&record)
                || it.cannot_reach != record.cannot_reach
                || it.delays != record.delays
        };
        // A node that has just started learns of every member, which is not news to the others.
        let known = self.table.get(record.node_id).filter(|known| rank(known) > (0, 0, 0));
        if known.is_some_and(differs) || record.map_epoch > self.newest_epoch {
            self.news.insert(record.node_id);
        }
        self.newest_epoch = self.newest_epoch.max(record.map_epoch);
        self.table.insert(record);
    }

    pub(super) fn push_news(&mut self) {
        if self.news.is_empty() {
            return;
        }
        let news = Vec::from_iter(std::mem::take(&mut self.news));
        for peer in self.choose_peers(None) {
            self.send_records(peer, &news);
        }
    }

    /// Sends the records that differ from a peer's digest. The peer responds with its newer ones.
    pub(super) fn reconcile(&mut self, peer: u64, digest: &[u8], salt: u64) {
        let mut nodes = self.table.differences(digest, salt);
        if nodes.len() > RECORDS_MAX {
            nodes.shuffle(&mut self.rng);
        }
        self.send_records(peer, &nodes);
    }

    pub(super) fn send_records(&mut self, to: u64, nodes: &[u64]) {
        let known = nodes.iter().filter_map(|node| self.table.get(*node));
        let records: Vec<_> = known.take(RECORDS_MAX).cloned().collect();
        if !records.is_empty() {
            self.outbox.push((to, GossipMessage { records, ..GossipMessage::default() }));
        }
    }
}

fn is_accused(record: &GossipRecord) -> bool {
    matches!(record.state(), MemberState::Suspect | MemberState::Down)
}
