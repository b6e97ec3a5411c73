//! Planned downtime, alone and among random faults.

use quorate_proto::version::FEATURE_LEVEL;

use super::cluster::Cluster;
use super::controller::REPAIR_AFTER;
use super::scenario::maintain;

const SEEDS: u64 = 4;

impl Cluster {
    fn run_for(&mut self, seconds: u64) {
        (0..seconds).for_each(|_| self.step());
        self.assert_sound();
    }

    fn assert_sound(&self) {
        assert_eq!(self.history.violation, None, "{}", self.history.lines.join("\n"));
    }
}

#[test]
fn a_stopped_node_is_repaired_only_after_its_maintenance() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::new(seed, FEATURE_LEVEL);
        cluster.found_under_faults();
        cluster.converge();
        cluster.run_for(REPAIR_AFTER);
        let id = cluster.map.shards[0].replicas[0].node_id;
        let (host, _) = cluster.members().find(|(_, node)| node.id == id).unwrap();
        let next_id = cluster.map.next_replica_id;
        cluster.order(&maintain(id, 3 * REPAIR_AFTER)).unwrap();
        cluster.hosts[host].is_up = false;
        cluster.run_for(3 * REPAIR_AFTER - 1);
        assert!(cluster.map.is_in_maintenance(id), "seed {seed}");
        assert_eq!(cluster.map.next_replica_id, next_id, "seed {seed} has copied a replica");

        cluster.run_for(2 * REPAIR_AFTER);
        assert!(!cluster.map.is_in_maintenance(id), "seed {seed}");
        assert!(cluster.map.shards.iter().all(|it| !it.has_voter_on(id)), "seed {seed}");
    }
}

#[test]
fn the_control_plane_survives_faults_during_maintenance() {
    let mut maintenances = 0;
    for seed in 0..SEEDS {
        let mut cluster = Cluster::new(seed, FEATURE_LEVEL);
        cluster.maintains = true;
        cluster.found_under_faults();
        cluster.inject_faults();
        let events = cluster.map.events.iter();
        maintenances += events.filter(|it| it.sentence.contains("is in maintenance")).count();
        cluster.converge();
        cluster.assert_sound();
    }
    assert!(maintenances > 0, "every maintenance was refused");
}
