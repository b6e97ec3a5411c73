//! Simulated groups whose leaders omit every heartbeat that they can.

use quorate_raft::{Config, Raft, ReadId};

use super::cluster::Cluster;
use super::situations::Situation;
use super::weather::Weather;
use super::world::World;

/// The longest time between two messages to a follower: two heartbeat intervals.
const GAP: u64 = 20;

/// Three replicas that have agreed on a leader, and its node.
fn group(seed: u64, config: Config) -> (Cluster, usize) {
    let world = World { sparse_heartbeats: 1_000, ..World::of_voters(3, config) };
    let mut cluster = Cluster::new(seed, world, Weather::FAIR);
    (0..1_000).for_each(|_| cluster.tick());
    let leader = cluster.leader().expect("without faults it elects one");
    (cluster, leader)
}

#[test]
fn half_of_the_heartbeats_keep_the_leader_its_lease_and_the_followers_fresh() {
    let (mut cluster, leader) = group(1, Config { lease_drift: Some(10), ..Config::default() });
    let (before, term) = (cluster.traffic.messages, cluster.term(leader));
    for _ in 0..100 * GAP {
        cluster.tick();
        for follower in (0..3).filter(|node| *node != leader) {
            let age = cluster.now - cluster.fresh_since(follower).expect("rounds confirm it");
            // Three gaps, the delay of a message, and the rounding of two clocks.
            assert!(age <= 3 * GAP + 5, "{age}");
        }
    }
    // One to each follower and its answer.
    let sent = cluster.traffic.messages - before;
    assert!((390..=410).contains(&sent), "{sent} messages");
    assert_eq!((cluster.leader(), cluster.term(leader)), (Some(leader), term));
    assert_eq!(cluster.tally.count(Situation::QuorumLost), 0);
    for _ in 0..2 * GAP {
        cluster.tick();
        let mut raft = cluster.rafts[leader].clone().expect("it runs");
        raft.read_by_lease(cluster.reading(leader), ReadId(0)).expect("it leads");
        assert_eq!(raft.take_output().reads.len(), 1, "the lease has lapsed");
    }
}

#[test]
fn a_lost_leader_is_noticed_within_the_election_timeout() {
    let Config { election_min, election_max, .. } = Config::default();
    for seed in 0..20 {
        let (mut cluster, leader) = group(seed, Config::default());
        (0..seed).for_each(|_| cluster.tick());
        cluster.crash(leader);
        let (lost, follower) = (cluster.now, (leader + 1) % 3);
        let known = |cluster: &Cluster| cluster.rafts[follower].as_ref().and_then(Raft::leader);
        let before = known(&cluster);
        while known(&cluster) == before {
            cluster.tick();
            // Clocks differ by up to a tenth, and the timeout grows with the time of a write.
            assert!(cluster.now - lost <= election_max.0 + 30, "seed {seed}");
        }
        assert!(cluster.now - lost >= election_min.0 - GAP - 10, "seed {seed}");
    }
}
