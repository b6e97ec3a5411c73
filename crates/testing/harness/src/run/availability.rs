//! Judges a gray failure: after a grace period no request fails at any node that claims to serve,
//! leaders move only a few times, and they return afterwards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use quorate_proto::v1::Partitioner;
use tokio::task::JoinSet;

use super::plan::Plan;
use crate::clients::pinned::{Pinned, Routine, RoutineError};
use crate::cluster::{Cluster, TIMEOUT};
use crate::faults::{ActiveFault, FREEZE_PERIOD, FaultKind};
use crate::keyspace::NAME;
use crate::wait::try_until;

/// How long requests may fail after a fault begins.
const GRACE: Duration = Duration::from_secs(10);

/// How long a gray failure lasts after its grace period.
const JUDGED: Duration = Duration::from_secs(10);

/// The pause between two rounds of a client.
const PAUSE: Duration = Duration::from_millis(400);

/// The most terms that a group may use during a fault. Following a flapping link takes about ten.
const TERMS_MAX: u64 = 4;

/// How long leaders may avoid a node or link that works again.
const RETURN_TIMEOUT: Duration = Duration::from_secs(180);

/// Returns how long requests may fail. A recurring freeze counts from just before its third time.
fn grace(kind: FaultKind) -> Duration {
    if kind == FaultKind::GrayFreeze { FREEZE_PERIOD * 19 / 10 } else { GRACE }
}

/// Returns how long a gray failure lasts, including the grace period.
pub(super) fn duration(kind: FaultKind) -> Duration {
    grace(kind) + JUDGED
}

/// One execution of a routine.
struct Round {
    node: u64,
    begun: Instant,
    result: Result<(), RoutineError>,
}

#[derive(Default)]
struct Shared {
    /// The number of clients that have completed a round.
    working: AtomicUsize,
    stop: AtomicBool,
}

/// Clients of every routine at every node, which stop on drop.
pub(super) struct Availability {
    clients: JoinSet<Vec<Round>>,
    shared: Arc<Shared>,
    terms: BTreeMap<u64, u64>,
}

impl Availability {
    /// Starts the clients, and waits until their connections and watches are open.
    pub(super) async fn start(cluster: &Cluster, plan: &Plan) -> Availability {
        // Other keyspaces restrict their keys or methods.
        let is_general = plan.keyspace.is_some_and(|it| {
            !it.etcd && matches!(it.partitioner, Partitioner::Hash | Partitioner::Range)
        });
        let keyspace = if is_general { NAME } else { "" };
        let (mut clients, shared) = (JoinSet::new(), Arc::<Shared>::default());
        for node in cluster.ids() {
            let native = cluster.channel(node);
            let mut routines = Routine::NATIVE.map(|it| (it, native.clone())).to_vec();
            if plan.uses_etcd() {
                let listener = Cluster::channel_to(&cluster.etcd_endpoint(NAME, node), None);
                routines.push((Routine::Etcd, listener));
            }
            for (routine, channel) in routines {
                let client = Pinned::new(channel, keyspace);
                clients.spawn(repeat(client, node, routine, shared.clone()));
            }
        }
        // A client that never works is reported with the others that fail.
        let all = clients.len();
        let work = || async { (shared.working.load(Ordering::Relaxed) == all).then_some(()) };
        try_until(TIMEOUT, work).await;
        Availability { clients, shared, terms: terms(cluster).await }
    }

    /// Stops the clients. Call it before healing the fault. Returns a summary and the violations.
    pub(super) async fn judge(
        self,
        cluster: &Cluster,
        fault: &ActiveFault,
        begun: Instant,
    ) -> (String, Vec<String>) {
        let is_excused = |id: &u64| {
            fault.nodes.contains(id)
                && (fault.kind == FaultKind::GrayFreeze
                    || fault.kind.may_stop_serving() && !cluster.is_serving(*id))
        };
        let judged = Vec::from_iter(cluster.ids().into_iter().filter(|id| !is_excused(id)));
        self.shared.stop.store(true, Ordering::Relaxed);
        let rounds: Vec<Round> = self.clients.join_all().await.into_iter().flatten().collect();
        let from = |id| judged.contains(&id).then(|| begun + grace(fault.kind));
        let mut violations: Vec<String> =
            cluster.ids().into_iter().flat_map(|id| violations_at(id, &rounds, from(id))).collect();
        for (group, term) in terms(cluster).await {
            let used = self.terms.get(&group).map_or(0, |before| term.saturating_sub(*before));
            if used > TERMS_MAX {
                violations.push(format!("shard {group} used {used} terms, more than {TERMS_MAX}"));
            }
        }
        let during = || rounds.iter().filter(|it| it.begun >= begun && judged.contains(&it.node));
        let failed = || during().filter(|it| it.result.is_err());
        let last = failed().map(|it| it.begun - begun).max();
        let last = last.map(|it| format!(", the last from {it:.1?}")).unwrap_or_default();
        let (failed, all) = (failed().count(), during().count());
        (format!("{failed} of {all} rounds of pinned clients failed{last}"), violations)
    }
}

async fn repeat(
    mut client: Pinned,
    node: u64,
    routine: Routine,
    shared: Arc<Shared>,
) -> Vec<Round> {
    let (mut rounds, mut has_worked) = (Vec::new(), false);
    while !shared.stop.load(Ordering::Relaxed) {
        let begun = Instant::now();
        let result = Box::pin(client.execute(routine)).await;
        if result.is_ok() && !std::mem::replace(&mut has_worked, true) {
            shared.working.fetch_add(1, Ordering::Relaxed);
        }
        rounds.push(Round { node, begun, result });
        tokio::time::sleep(PAUSE).await;
    }
    rounds
}

/// Judges the rounds at one node, which must serve those that begin `from` a time, if there is one.
fn violations_at(node: u64, rounds: &[Round], from: Option<Instant>) -> Vec<String> {
    let (mut judged, mut causes) = (0, BTreeMap::<&str, u32>::new());
    for round in rounds.iter().filter(|it| it.node == node) {
        let is_judged = from.is_some_and(|from| round.begun >= from);
        judged += u32::from(is_judged);
        let cause = match &round.result {
            Err(RoutineError::Wrong(what)) => *what,
            Err(RoutineError::Unavailable(why)) if is_judged => why.as_str(),
            _ => continue,
        };
        *causes.entry(cause).or_default() += 1;
    }
    let describe =
        |(cause, count)| format!("{count} of {judged} rounds at n{node} failed: {cause}");
    let idle = from.filter(|_| judged == 0).map(|_| format!("no round at n{node} was judged"));
    causes.into_iter().map(describe).chain(idle).collect()
}

/// Returns the highest term of each group.
async fn terms(cluster: &Cluster) -> BTreeMap<u64, u64> {
    let mut terms = BTreeMap::<u64, u64>::new();
    for replica in cluster.statuses().await.into_values().flat_map(|status| status.replicas) {
        let highest = terms.entry(replica.shard).or_default();
        *highest = replica.term.max(*highest);
    }
    terms
}

/// Waits until every shard has its preferred leader.
pub(super) async fn wait_leaders_returned(cluster: &Cluster) -> Result<(), String> {
    let returned = try_until(RETURN_TIMEOUT, || async {
        let statuses = cluster.statuses().await;
        let (leaders, map) = (crate::cluster::leaders(&statuses), cluster.map_of(&statuses).await?);
        let have_returned = map.all_shards().all(|shard| {
            let preferred = shard.replicas.iter().find(|it| !it.reader).map(|it| it.node_id);
            leaders.get(&shard.id).copied() == preferred
        });
        have_returned.then_some(())
    });
    returned.await.ok_or_else(|| format!("the leaders did not return within {RETURN_TIMEOUT:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_grace_period_excuses_failures_but_not_wrong_answers() {
        let begun = Instant::now();
        let judge = |second, error| {
            let at = |begun, result| Round { node: 1, begun, result };
            let failed = at(begun + Duration::from_secs(second), Err(error));
            violations_at(1, &[failed, at(begun + 2 * GRACE, Ok(()))], Some(begun + GRACE))
        };
        let late = RoutineError::Unavailable("late".into());
        assert_eq!(judge(9, late.clone()), [""; 0]);
        assert_eq!(judge(10, late), ["1 of 2 rounds at n1 failed: late"]);
        assert_eq!(judge(0, RoutineError::Wrong("stale")), ["1 of 1 rounds at n1 failed: stale"]);
        assert_eq!(violations_at(2, &[], Some(begun)), ["no round at n2 was judged"]);
        assert_eq!(violations_at(2, &[], None), [""; 0]);
    }
}
