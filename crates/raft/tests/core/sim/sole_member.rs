//! Ends the faults of a plan with the loss of the majority. A survivor takes over with
//! [`Raft::force_sole_member`] while it keeps crashing, and the group then grows again.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_raft::invariants::Mark;
use quorate_raft::{Entry, EntryKind, Membership, MembershipChange, Raft};
use quorate_testkit::tier::sample;

use super::cluster::Cluster;
use super::driver::Event;
use super::number;
use super::oracle::quorum;
use super::plan::Plan;
use super::play::inject_faults;
use super::recovery::serve_again;
use super::weather::Weather;
use super::world::{World, node_of};

const COMMAND: Bytes = Bytes::from_static(b"seal");

/// Only detects a stall: the slowest disks write and apply a long log entry by entry.
const TICKS_MAX: u64 = 100_000;

/// The cases that the seeds must cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Case {
    Leader,
    NonVoter,
    Joint,
    Writing,
    OthersRun,
    LostCommitted,
    Repeated,
}

fn raft(cluster: &Cluster, node: usize) -> &Raft {
    cluster.rafts[node].as_ref().expect("the node runs")
}

/// Stops nodes until no quorum is left, and returns the survivor with the newest log.
fn lose_majority(cluster: &mut Cluster) -> usize {
    let size = cluster.size();
    let mut left = BTreeSet::from([(); 2].map(|()| cluster.rng.below(size as u64) as usize));
    let may_elect = cluster.world.spares.is_some()
        || quorum(&cluster.world.members(), |voter| left.contains(&node_of(voter)));
    if may_elect && left.len() > 1 {
        left.pop_first();
    }
    // A single survivor keeps its role. Of two, neither may still lead.
    (0..size).filter(|it| left.len() > 1 || !left.contains(it)).for_each(|it| cluster.crash(it));
    cluster.events.retain(|_, (_, event)| !matches!(event, Event::Deliver(_)));
    cluster.weather.install_crash = 0;
    cluster.reconnect();
    left.iter().for_each(|node| cluster.start(*node));
    left.into_iter().max_by_key(|node| Mark::of(raft(cluster, *node)).last).expect("one is left")
}

/// Repeats the call in every tick, as a node does, until the survivor has applied its whole log.
fn take_over(cluster: &mut Cluster, node: usize, cases: &mut BTreeSet<Case>) {
    let (me, late) = (cluster.nodes[node].replica, cluster.now + TICKS_MAX);
    let alone = Membership::of_voters([me]);
    let (mut crashes, mut durable, mut is_forced) = (cluster.rng.below(4), Vec::new(), false);
    loop {
        assert!(cluster.now < late, "the survivor does not take over: {}", cluster.describe());
        let (survivor, disk) = (raft(cluster, node).clone(), &cluster.disks[node]);
        let (members, last) = (survivor.membership(), Mark::of(&survivor).last);
        if *members == alone && survivor.is_leader() && cluster.position(node) == last.index {
            break;
        }
        if *members != alone && !survivor.status().installing {
            let met = [
                (Case::Leader, survivor.is_leader()),
                (Case::NonVoter, !members.is_voter(me.id)),
                (Case::Joint, members.is_joint()),
                (Case::Writing, !disk.writes.is_empty()),
                (Case::OthersRun, cluster.rafts.iter().flatten().count() > 1),
                (Case::LostCommitted, cluster.oracle.continue_from(&survivor)),
                (Case::Repeated, is_forced),
            ];
            cases.extend(met.iter().filter(|it| it.1).map(|it| it.0));
            let written = disk.entries.iter().map(Entry::id);
            durable.extend(written.filter(|id| survivor.entry_id(id.index) == Some(*id)));
            is_forced = true;
        }
        cluster.input(node, |raft, now| raft.force_sole_member(now, Some(COMMAND)));
        cluster.tick();
        if crashes > 0 && cluster.rng.chance(300) {
            crashes -= 1;
            cluster.restart(node);
        }
    }
    let log: Vec<&Entry> = cluster.oracle.log().collect();
    for id in durable {
        assert!(log.iter().any(|entry| entry.id() == id), "the survivor has lost {id}");
    }
    let change = log.iter().rposition(|entry| entry.kind == EntryKind::Membership);
    let has_command = || change.is_some_and(|at| log[at - 1].payload == COMMAND);
    assert!(!is_forced || has_command(), "the survivor is the sole member without its command");
}

/// Gives the other nodes new replicas, and makes those voters.
fn grow(cluster: &mut Cluster, survivor: usize) {
    let others = Vec::from_iter((0..cluster.size()).filter(|node| *node != survivor));
    others.iter().for_each(|node| cluster.retire(*node));
    cluster.heal();
    let add = Vec::from_iter(others.iter().map(|node| cluster.nodes[*node].replica));
    let promote = add.iter().map(|replica| replica.id).collect();
    let (config, late) = (cluster.world.config.clone(), cluster.now + TICKS_MAX);
    for change in [
        MembershipChange { add, ..MembershipChange::default() },
        MembershipChange { promote, ..MembershipChange::default() },
    ] {
        let mut is_taken = false;
        while !is_taken {
            assert!(cluster.now < late, "the group does not grow: {}", cluster.describe());
            cluster
                .input(survivor, |it, now| is_taken = it.change_membership(now, &change).is_ok());
            cluster.tick();
        }
        serve_again(cluster, &config);
    }
    assert_eq!(cluster.oracle.members.voters().count(), cluster.size());
}

#[test]
fn a_forced_sole_member_keeps_its_log_and_grows_again() {
    let seeds = number("QUORATE_SIM_SEEDS");
    let first = seeds.and(number("QUORATE_SEED")).unwrap_or(0) % (1 << 48);
    let mut cases = BTreeSet::new();
    for seed in first..first + seeds.unwrap_or(sample(20, 100)) {
        println!("QUORATE_SIM_SEEDS=1 QUORATE_SEED={seed}");
        let (plan, weather) = (Plan::of(seed), Weather { overtaking: true, ..Weather::FAIR });
        // Nodes always use pre-vote. Without it, another survivor could raise the term faster than
        // a slow disk stores a vote (thesis §4.2.3).
        let mut cluster =
            Cluster::new(seed, World { always_pre_vote: true, ..plan.world() }, weather);
        inject_faults(&mut cluster, &plan);
        let survivor = lose_majority(&mut cluster);
        take_over(&mut cluster, survivor, &mut cases);
        grow(&mut cluster, survivor);
    }
    let may_miss = seeds.is_some() || sample(true, false);
    assert!(may_miss || cases.len() == Case::Repeated as usize + 1, "only {cases:?}");
}
