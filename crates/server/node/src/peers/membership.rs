//! Decides from the peers' answers and the newest map whether this node may serve.
//!
//! A refusal suspends the node only until it has a map that is as new. If that map excludes it, the
//! map updater records this and ends the process, which may take seconds.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_datadir::{Identity, RemovalReason};
use quorate_proto::v1::ClusterMap;
use quorate_router::lifecycle::MemberStanding;
use quorate_router::node_context::NodeContext;
use quorate_transport::{Answer, Transport};
use tokio::time::sleep;
use tracing::{info, warn};

/// How long a starting node waits to be accepted by a majority of the nodes.
const MAJORITY_WAIT: Duration = Duration::from_secs(3);
/// How long it waits for the others, which an offline recovery may have made the whole cluster.
const MINORITY_WAIT: Duration = Duration::from_secs(1);

/// The task that keeps the node's [`MemberStanding`] current.
pub struct MembershipWatch {
    pub node_ctx: Arc<NodeContext>,
    pub identity: Arc<Identity>,
    pub transport: Transport,
    /// The history id of this node's data, or `None` before its first map.
    pub history: Option<Bytes>,
}

impl MembershipWatch {
    /// Runs until a map excludes the node.
    pub async fn run(mut self) {
        let node_ctx = self.node_ctx.clone();
        let (mut maps, mut answered) = (node_ctx.map.watch(), self.transport.watch_answers());
        let (lifecycle, started, mut has_served) = (&node_ctx.lifecycle, Instant::now(), false);
        loop {
            // A decommissioned node only forwards requests, and finishes them as it drains.
            let only_forwards = has_served && node_ctx.engine.shards().all().is_empty();
            let map = node_ctx.map.get();
            if let Some(why) = map.as_ref().and_then(|it| self.exclusion(it.proto(), only_forwards))
            {
                return lifecycle.exclude(why);
            }
            let (mut answers, epoch) = (self.transport.answers(), map.map_or(0, |it| it.epoch()));
            answers.retain(|it| !(only_forwards && matches!(it, Answer::Excluded(_))));
            let wait = start_wait(&answers, epoch).saturating_sub(started.elapsed());
            let is_waiting = !has_served && !wait.is_zero();
            if let Some(why) = objection(&answers, epoch) {
                if lifecycle.set_membership(MemberStanding::Out(why.clone())) {
                    warn!(why, "membership: refused; the node does not serve");
                }
            } else if is_waiting {
                lifecycle.set_membership(MemberStanding::Unconfirmed);
            } else if lifecycle.set_membership(MemberStanding::Member) {
                has_served = true;
                info!(took = ?started.elapsed(), "membership: no peer objects");
            }
            // Both senders live as long as `self`.
            tokio::select! {
                _ = maps.changed() => {}
                _ = answered.changed() => {}
                () = sleep(wait), if is_waiting => {}
            }
        }
    }

    /// Returns why `map` forbids this node to serve, if it does.
    fn exclusion(&mut self, map: &ClusterMap, only_forwards: bool) -> Option<String> {
        if map.epoch < self.identity.joined_epoch() {
            return None;
        }
        if *self.history.get_or_insert_with(|| map.history.clone()) != map.history {
            return Some("this data directory was given up by `kvnode recover`".to_owned());
        }
        match RemovalReason::of(&self.identity, map)? {
            RemovalReason::Removed(_) if only_forwards => None,
            reason => Some(reason.to_string()),
        }
    }
}

fn accepted(answers: &[Answer]) -> usize {
    answers.iter().filter(|it| matches!(it, Answer::Accepted(_))).count()
}

/// Returns the evidence against a node whose map has `epoch`.
fn objection(answers: &[Answer], epoch: u64) -> Option<String> {
    if answers.iter().any(|it| matches!(it, Answer::Excluded(at) if *at > epoch)) {
        return Some("a member's newer cluster map lacks this data directory".to_owned());
    }
    // In a partition, some peers may have accepted the clone. They must not stop the original.
    let duplicates = answers.iter().filter(|it| **it == Answer::Duplicate).count();
    (duplicates > accepted(answers))
        .then(|| "its peers accept another process with this data directory".to_owned())
}

/// Returns how long after its start a node with these answers may serve.
fn start_wait(answers: &[Answer], epoch: u64) -> Duration {
    let is_open = |answer: &Answer| match answer {
        Answer::Awaited | Answer::Unexplained => true,
        // That map may have another history.
        Answer::Accepted(at) => *at > epoch && epoch > 0,
        Answer::Missing | Answer::Excluded(_) | Answer::Duplicate => false,
    };
    // The node itself completes the majority.
    if accepted(answers) < answers.len().div_ceil(2) {
        MAJORITY_WAIT
    } else if answers.iter().any(is_open) {
        MINORITY_WAIT
    } else {
        Duration::ZERO
    }
}

#[cfg(test)]
mod tests {
    use Answer::{Accepted, Awaited, Duplicate, Excluded, Missing, Unexplained};

    use super::*;

    #[test]
    fn evidence_is_a_newer_map_or_another_process_that_more_peers_accept() {
        let is_out = |answers: &[Answer]| objection(answers, 5).is_some();
        assert!(is_out(&[Accepted(5), Accepted(5), Accepted(5), Excluded(6)]));
        assert!(!is_out(&[Excluded(4), Excluded(5)]), "they have missed its join");
        assert!(!is_out(&[Awaited, Missing, Unexplained]));
        assert!(is_out(&[Duplicate, Missing]));
        assert!(!is_out(&[Duplicate, Accepted(5)]));
    }

    #[test]
    fn a_start_waits_only_without_a_majority_or_for_an_open_answer() {
        for (answers, wait) in [
            (&[][..], Duration::ZERO),
            (&[Accepted(5), Accepted(4)], Duration::ZERO),
            (&[Accepted(5), Missing], Duration::ZERO),
            (&[Accepted(5), Awaited], MINORITY_WAIT),
            (&[Accepted(5), Unexplained], MINORITY_WAIT),
            (&[Accepted(5), Accepted(6)], MINORITY_WAIT),
            (&[Missing], MAJORITY_WAIT),
            (&[Accepted(5), Missing, Missing], MAJORITY_WAIT),
            (&[Accepted(5), Missing, Missing, Awaited], MAJORITY_WAIT),
        ] {
            assert_eq!(start_wait(answers, 5), wait, "{answers:?}");
        }
    }
}
