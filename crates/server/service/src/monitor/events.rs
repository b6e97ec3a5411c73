//! Starts, lost links and elections. Every node records what it observes, so that an event outlives
//! the node that it is about.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::time::Duration;

use quorate_multiraft::scrub::LastRun;
use quorate_placement::view::{group_names, node_names};
use quorate_proto::v1::{ClusterEvent, EventKind, MapEvent, PeerStatus};
use quorate_proto::version::VERSION;
use quorate_raft::GroupId;
use quorate_router::node_context::NodeContext;

const EVENTS_MAX: usize = 1_024;
/// The limit on the shards of all events together.
const SHARDS_MAX: usize = 16_384;
/// An event with more shards only counts them in its description.
const NAMED_MAX: usize = 16;
/// An election normally ends sooner.
const LEADERLESS_AFTER: Duration = Duration::from_secs(2);
/// Observations this close are one event.
const SAME_EVENT_MS: u64 = 1_500;

#[derive(Default)]
pub(super) struct EventLog {
    events: VecDeque<ClusterEvent>,
    /// Whether each peer that has been connected still is.
    links: BTreeMap<u64, bool>,
    groups: BTreeMap<GroupId, Group>,
}

#[derive(Default)]
struct Group {
    /// The term of the last leader; 0 = none was seen.
    term: u64,
    is_leaderless: bool,
}

fn event(clock_ms: u64, kind: EventKind, node_id: u64) -> ClusterEvent {
    ClusterEvent { clock_ms, kind: kind.into(), node_id, ..Default::default() }
}

impl EventLog {
    pub fn list(&self) -> Vec<ClusterEvent> {
        self.events.iter().cloned().map(described).collect()
    }

    pub fn record_start(&mut self, node_ctx: &NodeContext, last_run: LastRun) {
        let how = match last_run {
            LastRun::Clean => "started",
            LastRun::Killed => "restarted after its process was killed or crashed",
            LastRun::MayHaveLost => "restarted after its machine may have crashed",
        };
        let description = format!("n{} {how} (version {VERSION})", node_ctx.node.0);
        let uptime_ms = node_ctx.lifecycle.started.elapsed().as_millis() as u64;
        let clock_ms = node_ctx.clock.unix_millis().saturating_sub(uptime_ms);
        self.events.push_back(ClusterEvent {
            description,
            ..event(clock_ms, EventKind::Start, node_ctx.node.0)
        });
    }

    /// Records what has changed since the last call.
    pub fn observe(&mut self, node_ctx: &NodeContext, peers: &[PeerStatus], now_ms: u64) {
        for &PeerStatus { node_id, connected, .. } in peers {
            let is_tracked = connected || self.links.contains_key(&node_id);
            if is_tracked && self.links.insert(node_id, connected) == Some(!connected) {
                let kind = if connected { EventKind::LinkRestored } else { EventKind::LinkLost };
                let observers = vec![node_ctx.node.0];
                self.events.push_back(ClusterEvent { observers, ..event(now_ms, kind, node_id) });
            }
        }
        self.observe_leaders(node_ctx, now_ms);
        trim(&mut self.events);
    }

    fn observe_leaders(&mut self, node_ctx: &NodeContext, now_ms: u64) {
        let (shards, mut elections) = (node_ctx.engine.shards().all(), BTreeMap::new());
        let mut leaderless = event(now_ms, EventKind::NoLeader, node_ctx.node.0);
        self.groups.retain(|group, _| shards.contains_key(group));
        for (id, shard) in shards.iter() {
            let (known, now) = (self.groups.entry(*id).or_default(), shard.leadership());
            if let Some(leader) = now.leader {
                // The first leader that a replica meets may have been elected long ago.
                if now.term.0 != known.term && (known.term != 0 || leader == node_ctx.node) {
                    let election = elections
                        .entry(leader)
                        .or_insert_with(|| event(now_ms, EventKind::Election, leader.0));
                    election.shards.push(id.0);
                    election.terms.push(now.term.0);
                }
                *known = Group { term: now.term.0, is_leaderless: false };
            } else if !known.is_leaderless
                && !now.is_non_voter
                && shard.leaderless_for() >= Some(LEADERLESS_AFTER)
            {
                known.is_leaderless = true;
                leaderless.shards.push(id.0);
            }
        }
        self.events
            .extend(elections.into_values().chain([leaderless]).filter(|it| !it.shards.is_empty()));
    }
}

/// Drops the oldest events beyond the limits.
fn trim(events: &mut VecDeque<ClusterEvent>) {
    let mut shards: usize = events.iter().map(|it| it.shards.len()).sum();
    while events.len() > EVENTS_MAX || shards > SHARDS_MAX {
        shards -= events.pop_front().map_or(0, |it| it.shards.len());
    }
}

/// Makes one timeline of the observations of all nodes and the events of the map.
pub(super) fn merge(mut observed: Vec<ClusterEvent>, of_map: &[MapEvent]) -> Vec<ClusterEvent> {
    observed.sort_by_key(|it| (it.clock_ms, it.kind));
    let (mut merged, mut elected) = (VecDeque::<ClusterEvent>::new(), HashSet::new());
    for mut event in observed {
        if event.kind() == EventKind::Election {
            let all = event.shards.iter().copied().zip(event.terms.iter().copied());
            (event.shards, event.terms) = all.filter(|it| elected.insert(*it)).unzip();
            if event.shards.is_empty() {
                continue;
            }
        }
        let mut recent =
            merged.iter_mut().rev().take_while(|it| event.clock_ms - it.clock_ms < SAME_EVENT_MS);
        match recent.find(|it| (it.kind, it.node_id) == (event.kind, event.node_id)) {
            Some(same) => {
                same.observers.extend(event.observers);
                same.shards.extend(event.shards);
                same.terms.extend(event.terms);
            }
            None => merged.push_back(event),
        }
    }
    trim(&mut merged);
    let of_map = of_map.iter().map(|it| ClusterEvent {
        description: it.sentence.clone(),
        ..event(it.clock_ms, EventKind::Map, 0)
    });
    let mut all = Vec::from_iter(merged.into_iter().map(described).chain(of_map));
    all.sort_by_key(|it| it.clock_ms);
    all
}

fn described(mut event: ClusterEvent) -> ClusterEvent {
    event.observers.sort_unstable();
    let (node, observers) = (event.node_id, node_names(&event.observers));
    let shards = || match event.shards.len() {
        ..=NAMED_MAX => group_names(&BTreeSet::from_iter(event.shards.iter().copied())),
        count => format!("{count} shards"),
    };
    event.description = match (event.kind(), &event.terms[..]) {
        (EventKind::LinkLost, _) => format!("{observers} lost the link to n{node}"),
        (EventKind::LinkRestored, _) => format!("{observers} restored the link to n{node}"),
        (EventKind::Election, [term]) => {
            format!("n{node} became the leader of {} in term {term}", shards())
        }
        (EventKind::Election, _) => format!("n{node} became the leader of {}", shards()),
        (EventKind::NoLeader, _) => format!("n{node} knows no leader of {}", shards()),
        (EventKind::Start | EventKind::Map | EventKind::Unspecified, _) => return event,
    };
    event
}

#[cfg(test)]
mod tests {
    use super::*;

    fn election(clock_ms: u64, shards: u64, term: u64) -> ClusterEvent {
        let (shards, terms) = (1..=shards).map(|shard| (shard, term)).unzip();
        ClusterEvent { shards, terms, ..event(clock_ms, EventKind::Election, 2) }
    }

    #[test]
    fn what_several_nodes_observe_is_one_event() {
        let lost = |clock_ms, by| ClusterEvent {
            observers: vec![by],
            ..event(clock_ms, EventKind::LinkLost, 1)
        };
        // A node that was cut off learns of the election a minute later.
        let observed = vec![
            election(62_000, 1, 7),
            lost(1_000, 3),
            election(2_000, 1, 7),
            lost(2_001, 2),
            lost(9_000, 2),
        ];
        let merged = Vec::from_iter(merge(observed, &[]).into_iter().map(|it| it.description));
        assert_eq!(
            merged,
            [
                "n2 n3 lost the link to n1",
                "n2 became the leader of shard 1 in term 7",
                "n2 lost the link to n1"
            ]
        );
    }

    #[test]
    fn only_the_newest_events_are_kept() {
        for (count, shards, kept) in [(2_000, 1, EVENTS_MAX), (10, 4_096, 4)] {
            let merged =
                merge((1..=count).map(|term| election(term * 2_000, shards, term)).collect(), &[]);
            assert_eq!((merged.len(), merged[kept - 1].terms[0]), (kept, count));
        }
    }
}
