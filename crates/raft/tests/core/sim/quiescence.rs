//! Simulated pulses between the nodes of a quiesced group, and what wakes it.

use quorate_raft::{Config, Ticks};

use super::cluster::Cluster;
use super::weather::Weather;
use super::world::World;

const REST_AFTER: u64 = 100;
/// The time between two messages for all groups that rest: two heartbeats.
const INTERVAL: u64 = 20;

/// Three replicas that rest, and the node of the leader.
fn group_at_rest() -> (Cluster, usize) {
    let config = Config { rest_after: Some(Ticks(REST_AFTER)), ..Config::default() };
    let mut cluster = Cluster::new(1, World::of_voters(3, config), Weather::FAIR);
    for _ in 0..1_000 {
        cluster.tick();
        if (0..3).all(|node| cluster.rests(node)) {
            // Two rounds, after which all that they agree on is known.
            run(&mut cluster, 3 * INTERVAL);
            let leader = cluster.leader().expect("one leads");
            return (cluster, leader);
        }
    }
    panic!("it never rests: {}", cluster.describe());
}

fn run(cluster: &mut Cluster, ticks: u64) {
    (0..ticks).for_each(|_| cluster.tick());
}

#[test]
fn nodes_exchange_one_message_for_all_groups_that_rest() {
    let (mut cluster, leader) = group_at_rest();
    let (before, term) = (cluster.traffic.messages, cluster.term(leader));
    run(&mut cluster, 100 * INTERVAL);
    assert!((0..3).all(|node| cluster.rests(node)), "something woke them");
    assert_eq!(cluster.term(leader), term);
    // One to each follower and its answer; clocks differ by up to a tenth.
    let sent = cluster.traffic.messages - before;
    assert!((360..=440).contains(&sent), "{sent} messages");
}

#[test]
fn followers_at_rest_know_how_old_their_states_are() {
    let (mut cluster, leader) = group_at_rest();
    for _ in 0..10 * INTERVAL {
        cluster.tick();
        for follower in (0..3).filter(|node| *node != leader) {
            let since = cluster.fresh_since(follower).expect("rounds confirm it");
            let age = cluster.now - since;
            // It counts from the round before the last: each lasts as long as an interval.
            assert!(age <= 3 * INTERVAL, "{age}");
        }
    }
}

#[test]
fn a_lost_leader_is_replaced_although_all_rested() {
    let (mut cluster, leader) = group_at_rest();
    let term = cluster.term(leader);
    let Config { election_min, election_max, .. } = Config::default();
    cluster.cut_where(|from, to| from == leader || to == leader);
    run(&mut cluster, election_min.0 / 2);
    assert!((0..3).all(|node| cluster.rests(node)), "woken after little silence");
    run(&mut cluster, 3 * election_max.0);
    let next = cluster.leader().expect("one leads");
    assert!(next != leader && cluster.term(next) > term);
}

#[test]
fn a_lost_follower_wakes_the_others_and_costs_them_no_leader() {
    let (mut cluster, leader) = group_at_rest();
    let (lost, term) = ((leader + 1) % 3, cluster.term(leader));
    cluster.cut_where(|from, to| from == lost || to == lost);
    run(&mut cluster, 2 * Config::default().election_max.0);
    assert!(!cluster.rests(leader), "it has not noticed");
    assert_eq!((cluster.leader(), cluster.term(leader)), (Some(leader), term));
    cluster.reconnect();
    run(&mut cluster, 5 * REST_AFTER);
    assert!((0..3).all(|node| cluster.rests(node)), "{}", cluster.describe());
    assert_eq!(cluster.term(leader), term);
}

#[test]
fn no_messages_are_due_for_a_group_that_works_again() {
    let (mut cluster, leader) = group_at_rest();
    cluster.propose(leader, 8).expect("the leader takes it");
    run(&mut cluster, 5);
    for node in &cluster.nodes {
        assert!(node.resting.is_none());
        assert_eq!(node.liveness.next_beat(), Ticks::NEVER);
    }
}

/// Of these a leader that is woken makes the time of its first entries.
#[test]
fn clocks_travel_with_the_messages_for_groups_at_rest() {
    let (mut cluster, leader) = group_at_rest();
    let follower = (leader + 1) % 3;
    let [one, other] = [leader, follower].map(|node| cluster.nodes[node].replica.node);
    let now = Ticks(1 << 40);
    let pulses = cluster.nodes[leader].liveness.beat(now, 77);
    let (_, pulse) = pulses.iter().find(|(to, _)| *to == other).expect("a follower is asked");
    let following = &mut cluster.nodes[follower];
    let answer = following.liveness.step(now, one, pulse, 88).expect("it is answered");
    assert_eq!(following.liveness.clock(one), (77, now));
    let resting = following.resting.as_ref().expect("it rests");
    assert_eq!(following.liveness.heard(Ticks(now.0 + 5), resting), now);

    let leading = &mut cluster.nodes[leader];
    leading.liveness.step(now, other, &answer, 77);
    assert_eq!(leading.liveness.clock(other), (88, now));
    let resting = leading.resting.as_ref().expect("it rests");
    let later = Ticks(now.0 + 5);
    assert_eq!(leading.liveness.heard(later, resting), later, "it hears itself");
}
