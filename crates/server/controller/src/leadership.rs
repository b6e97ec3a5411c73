//! Placement of leaders: on the preferred nodes, away from slow disks and from replicas that do not
//! serve, and on other nodes when this one shuts down.

mod slow_disk;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_multiraft::{Engine, Shard};
use quorate_proto::raft::v1::Departure;
use quorate_proto::v1::NodePhase;
use quorate_raft::{GroupId, NodeId, ProgressKind, Replica, ReplicaId, Status, Term};
use quorate_service::shared::Shared;
use quorate_transport::{PeerView, Transport};
use tracing::{debug, info, warn};

use self::slow_disk::SlowDiskDetector;
use crate::peers::ConnectedPeers;

/// Interval of the checks for a slow disk and for replicas that do not serve.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval of the checks for preferred leaders.
const PREFER_INTERVAL: Duration = Duration::from_secs(1);
/// A preferred leader must have been connected for at least this long before it gets a leadership.
const SETTLED_AFTER: Duration = Duration::from_secs(10);
/// Cap of the back-off, in checks (2, 4, 8, …), before a leadership that came back is offered to
/// the preferred node again; reset when that node reconnects. Its replica may not serve, and the
/// shard is unavailable during each transfer.
const OFFER_BACKOFF_POLLS_MAX: u32 = 64;
/// Shortest interval between two transfers of the same leadership by a replica that does not serve:
/// possibly none of the replicas does.
const NON_SERVING_INTERVAL: Duration = Duration::from_secs(5);
/// A drain continues after this time even if it still has leaderships.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Shortest interval between two transfers of all leaderships because of a slow disk: the next
/// leader needs some writes to begin.
const EVICT_INTERVAL: Duration = Duration::from_secs(10);

/// Transfers leaderships to their preferred nodes, and away from this one while its disk is slow.
pub async fn run(shared: Arc<Shared>, peers: Arc<ConnectedPeers>) {
    let slow_disk = shared.config.election_max;
    let mut last_check = Instant::now();
    let mut last_eviction: Option<Instant> = None;
    let mut detector = SlowDiskDetector::default();
    let (mut preferred, mut non_serving) = (TransferHistory::default(), TransferHistory::default());
    let mut held = ObservedTerms::default();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if shared.life.phase() == NodePhase::Draining {
            // Only the drain decides now: a preference could undo its transfers.
            continue;
        }
        let busy = shared.engine.disk_busy_for();
        if busy.is_zero() {
            detector = SlowDiskDetector::default();
        } else if detector.is_slow(&shared.engine.status().await, slow_disk)
            && last_eviction.is_none_or(|last_eviction| last_eviction.elapsed() >= EVICT_INTERVAL)
        {
            last_eviction = Some(Instant::now());
            warn!("disk: slower than those of others; transferring all leaderships");
            evict_leaders(&shared).await;
        }
        if busy > slow_disk {
            continue;
        }
        evict_non_serving(&shared.engine, || ineligible(&shared), &mut non_serving).await;
        if last_check.elapsed() >= PREFER_INTERVAL {
            last_check = Instant::now();
            transfer_to_preferred(&shared, &peers, &mut preferred, &mut held).await;
        }
    }
}

/// Transfers the leaderships of replicas that do not serve, because they are damaged or not yet
/// scrubbed: their proposals commit, but they cannot answer the clients. The targets are the other
/// replicas in turn, because it is unknown here which of those serve, but none of `departing`.
async fn evict_non_serving(
    engine: &Engine,
    ineligible: impl Fn() -> BTreeSet<ReplicaId>,
    history: &mut TransferHistory,
) {
    let shards = engine.shards().all();
    let unserved = shards.values().filter(|s| !s.serves() && s.leadership().is_leader);
    let due: BTreeSet<GroupId> = unserved
        .map(|shard| shard.group)
        .filter(|group| {
            history.last(*group).is_none_or(|last| last.elapsed() >= NON_SERVING_INTERVAL)
        })
        .collect();
    if due.is_empty() {
        return;
    }
    let ineligible = ineligible();
    for (group, status) in engine.status().await {
        if !due.contains(&group) {
            continue;
        }
        let others = status.progress.iter().map(|other| other.replica);
        let eligible =
            others.filter(|other| caught_up(&status, *other) && !ineligible.contains(other));
        let eligible: Vec<_> = eligible.collect();
        let turn = history.count(group) % eligible.len().max(1);
        if let Some(to) = eligible.get(turn) {
            info!(shard = group.0, to = to.0, "leader: transferring, this replica does not serve");
            history.record(group);
            drop(engine.transfer(group, *to));
        }
    }
}

/// Transfers leaderships to their preferred nodes, but for those that a client has placed here.
async fn transfer_to_preferred(
    shared: &Shared,
    peers: &ConnectedPeers,
    history: &mut TransferHistory,
    held: &mut ObservedTerms,
) {
    let Some(map) = shared.map.get() else { return };
    let connected = peers.connected();
    let settled = |node: NodeId| {
        let since = connected.get(&node).map(|(_, since)| *since);
        since.filter(|since| since.elapsed() >= SETTLED_AFTER)
    };
    let elsewhere = |shard: &Arc<Shard>| {
        shard.leadership().is_leader
            && map.preferred_leader(shard.group).is_some_and(|leader| leader.node != shared.node)
    };
    if !shared.engine.shards().all().values().any(elsewhere) {
        return;
    }
    for (group, status) in shared.engine.status().await {
        let Some(Replica { id: replica, node }) = map.preferred_leader(group) else { continue };
        let serves = shared.engine.shards().get(group).is_some_and(|shard| shard.serves());
        if node == shared.node || !serves || !caught_up(&status, replica) || (shared.departs)(node)
        {
            continue;
        }
        // A new leader would begin the snapshot of a move anew.
        if map.proto().move_of(group.0).is_some() {
            continue;
        }
        if !held.is_unchanged(group, status.term) || shared.transfers.keeps(group, status.term) {
            continue;
        }
        if settled(node).is_some_and(|since| history.may_offer(group, since)) {
            history.record(group);
            debug!(shard = group.0, to = node.0, "leader: transferring to the preferred node");
            // The answer shows only whether the transfer began; the next check sees its result.
            drop(shared.engine.transfer(group, replica));
        }
    }
}

/// The terms of the leaderships at the last check. A client that has one placed says so to the new
/// leader only when it leads: what has just come is not given away yet.
#[derive(Default)]
struct ObservedTerms {
    terms: BTreeMap<GroupId, Term>,
}

impl ObservedTerms {
    /// Whether the leadership was here in this term at the check before.
    fn is_unchanged(&mut self, group: GroupId, term: Term) -> bool {
        self.terms.insert(group, term) == Some(term)
    }
}

/// Whether this replica leads, and the other one lacks at most entries in flight.
fn caught_up(status: &Status, replica: ReplicaId) -> bool {
    status.progress.iter().any(|other| {
        other.replica == replica
            && other.active
            && other.state == ProgressKind::Replicate
            && other.matched >= status.commit
    })
}

/// The other replica with the highest match index, for each group led here; none of `without`.
fn best_targets(
    status: &[(GroupId, Status)],
    without: &BTreeSet<ReplicaId>,
) -> BTreeMap<GroupId, ReplicaId> {
    let of_group = |(group, status): &(GroupId, Status)| {
        let others = status.progress.iter();
        let eligible = others.filter(|other| other.active && !without.contains(&other.replica));
        let best = eligible.max_by_key(|other| other.matched)?;
        Some((*group, best.replica))
    };
    status.iter().filter_map(of_group).collect()
}

/// Transfers every leadership of this node to the most advanced other replica, if there is one.
pub async fn evict_leaders(shared: &Shared) {
    for (group, replica) in best_targets(&shared.engine.status().await, &ineligible(shared)) {
        drop(shared.engine.transfer(group, replica));
    }
}

/// Transfers all leaderships before the node shuts down, to nodes that do not. What no such node
/// can lead stays here, and ends with the process.
pub async fn drain_leaders(shared: &Shared, transport: &Transport) {
    let started = Instant::now();
    transport.depart(Departure::Begun);
    // Nodes that are stopped together learn of each other before one hands a leadership to another.
    transport.report().await;
    while started.elapsed() < DRAIN_TIMEOUT {
        let targets = best_targets(&shared.engine.status().await, &ineligible(shared));
        if targets.is_empty() {
            break;
        }
        for (group, replica) in targets {
            drop(shared.engine.transfer(group, replica));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    info!(took = ?started.elapsed(), "drain: leaderships transferred");
}

/// The replicas that cannot take a leadership: without a vote, or on nodes that shut down too.
fn ineligible(shared: &Shared) -> BTreeSet<ReplicaId> {
    let Some(map) = shared.map.get() else { return BTreeSet::new() };
    let of_shards = map.shards().iter().flat_map(|shard| &shard.replicas);
    let replicas = map.proto().meta_replicas.iter().chain(of_shards);
    let ineligible =
        replicas.filter(|replica| !replica.is_voter() || (shared.departs)(NodeId(replica.node_id)));
    ineligible.map(|replica| ReplicaId(replica.replica_id)).collect()
}

/// Waits, after the last call here, for the nodes that shut down together with this one: their last
/// calls may need its votes, or reads of what it leads.
pub async fn wait_for_draining_peers(transport: &Transport, until: Instant) {
    transport.depart(Departure::Finished);
    let serves = |peer: &PeerView| peer.connected && peer.departure == Departure::Begun;
    while transport.peers().iter().any(serves) && Instant::now() < until {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Time of the last transfer, and number of transfers, of each leadership from here.
#[derive(Default)]
struct TransferHistory {
    by_group: BTreeMap<GroupId, (Instant, usize)>,
}

impl TransferHistory {
    fn record(&mut self, group: GroupId) {
        let count = self.count(group) + 1;
        self.by_group.insert(group, (Instant::now(), count));
    }

    /// Whether to offer the group to a node that has been connected since `since`.
    fn may_offer(&mut self, group: GroupId, since: Instant) -> bool {
        match self.last(group) {
            None => true,
            Some(last) if last < since => {
                self.by_group.remove(&group);
                true
            }
            Some(last) => {
                let checks =
                    2u32.saturating_pow(self.count(group) as u32).min(OFFER_BACKOFF_POLLS_MAX);
                last.elapsed() >= PREFER_INTERVAL * checks
            }
        }
    }

    fn last(&self, group: GroupId) -> Option<Instant> {
        self.by_group.get(&group).map(|(last, _)| *last)
    }

    fn count(&self, group: GroupId) -> usize {
        self.by_group.get(&group).map_or(0, |(_, count)| *count)
    }
}

#[cfg(test)]
mod tests {
    use quorate_multiraft::testing::{GROUP, Node};
    use quorate_multiraft::{Answer, RefusedProposal};
    use quorate_raft::Message;
    use quorate_service::route::{LeaderLocation, leader_of};

    use super::*;

    #[tokio::test]
    async fn a_replica_that_does_not_serve_rejects_writes_and_transfers_its_leadership() {
        let node = Node::start();
        let shard = node.lead(GROUP, 3);
        assert_eq!(leader_of(&shard, shard.leadership()), LeaderLocation::Here);
        shard.set_damaged("a test");
        assert_eq!(leader_of(&shard, shard.leadership()), LeaderLocation::LocalNotReady);
        let answer = node.propose(GROUP, vec![]).await;
        assert!(
            matches!(answer, Ok(Answer::Refused(RefusedProposal::LocalNotReady))),
            "{answer:?}"
        );

        let mut history = TransferHistory::default();
        // The second transfer goes to the peer that was not the target of the first.
        for turn in 0..2 {
            history.by_group.insert(GROUP, (Instant::now() - NON_SERVING_INTERVAL, turn));
            while history.count(GROUP) == turn {
                evict_non_serving(&node.engine, BTreeSet::new, &mut history).await;
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            let to = turn as u64 + 2;
            node.wait_sent(|e| e.to.id.0 == to && matches!(e.message, Message::TimeoutNow { .. }));
            evict_non_serving(&node.engine, BTreeSet::new, &mut history).await;
            assert_eq!(history.count(GROUP), turn + 1, "not again immediately");
        }
        node.engine.stop();
    }

    #[test]
    fn a_leadership_that_comes_back_is_offered_less_and_less_often() {
        let mut history = TransferHistory::default();
        let (now, second) = (Instant::now(), Duration::from_secs(1));
        let connected = now - 1_000 * second;
        let mut after = |count: usize, seconds: u32| {
            history.by_group.insert(GROUP, (now - seconds * second, count));
            history.may_offer(GROUP, connected)
        };
        assert!(!after(1, 1) && after(1, 2));
        assert!(!after(3, 7) && after(3, 8));
        assert!(!after(100, 63) && after(100, 64));
        assert!(after(100, 1_001), "it has reconnected since");
        assert_eq!(history.count(GROUP), 0);
        assert!(history.may_offer(GROUP, connected));
    }

    #[test]
    fn a_leadership_that_has_just_come_is_kept_until_the_next_check() {
        let mut held = ObservedTerms::default();
        assert!(!held.is_unchanged(GROUP, Term(3)));
        assert!(held.is_unchanged(GROUP, Term(3)));
        assert!(!held.is_unchanged(GROUP, Term(5)), "it left and came back");
        assert!(held.is_unchanged(GROUP, Term(5)));
    }
}
