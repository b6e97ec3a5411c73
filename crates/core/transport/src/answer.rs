//! The peers' answers to this node's Hellos, from which it learns whether it is still a member.

use std::sync::atomic::Ordering;

use quorate_proto::raft::v1 as wire;
use quorate_raft::NodeId;
use tokio::sync::watch;

use super::peer::{Answer, Peer};
use super::{Transport, TransportState};

impl Transport {
    /// Returns the answer of every peer.
    pub fn answers(&self) -> Vec<Answer> {
        self.shared.peers.load().values().map(|peer| peer.answer.lock().clone()).collect()
    }

    /// Returns a receiver that is notified when [`Self::answers`] changes.
    pub fn watch_answers(&self) -> watch::Receiver<()> {
        self.shared.answered.subscribe()
    }
}

impl TransportState {
    pub(super) fn record_answer(&self, peer: &Peer, answer: Answer) {
        let mut last = peer.answer.lock();
        let replaces = match answer {
            Answer::Missing => *last == Answer::Awaited,
            Answer::Unexplained => matches!(*last, Answer::Awaited | Answer::Missing),
            _ => *last != answer,
        };
        if replaces {
            *last = answer;
            self.answered.send_replace(());
        }
    }

    /// Returns the map's epoch if the sender is of this cluster but not in the map, or else 0.
    pub(super) fn excluded_at_epoch(&self, hello: &wire::Hello) -> u64 {
        // Read first, so that the peers are at least as new.
        let epoch = self.map_epoch.load(Ordering::Acquire);
        let is_ours = hello.cluster_id[..] == self.local.cluster_id.to_bytes();
        let known = self.peer(NodeId(hello.from_node)).map(|peer| peer.target().incarnation);
        let is_known = known.is_some_and(|it| hello.from_incarnation[..] == it.to_bytes());
        if is_ours && !is_known { epoch } else { 0 }
    }
}
