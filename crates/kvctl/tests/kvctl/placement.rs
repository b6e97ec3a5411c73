//! Fault tolerance in `status`, and commands that run while shards are split or merged.

use std::io::{BufRead as _, BufReader};

use quorate_client::api::{ClusterMap, Reason, ReplicaVerdict, ShardLineage};
use quorate_fake_cluster::{FakeCluster, Step};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::failures::{send, wait};
use crate::{call, program};

/// One node per letter. The meta group and shard 1 are on the first three, shard 2 on the last.
fn in_zones(zones: &str) -> FakeCluster {
    let fake = FakeCluster::start(zones.len() as _);
    let mut map = fake.map_of(1, 2);
    for (node, zone) in map.nodes.iter_mut().zip(zones.chars()) {
        node.labels.insert("zone".into(), zone.into());
    }
    map.replicas_wanted = 3;
    map.meta_replicas.truncate(3);
    map.shards[0].replicas.truncate(3);
    map.shards[1].replicas.drain(..zones.len() - 3);
    map.policy.get_or_insert_default().balance_off = true;
    fake.state().map = Some(map);
    fake.state().store.index = 1;
    fake
}

#[test]
fn status_names_the_zone_the_groups_and_the_blocker() {
    let fake = in_zones("aabc");
    fake.state().leader = 0;
    let text = call(&fake, &["status"]).ends(0);
    assert!(
        text.contains("none: no leader serves shards 1 2") && !text.contains("survives"),
        "{text}"
    );
    fake.state().leader = 2;
    let blocker = "balancing is off; run `kvctl balance now` or `kvctl balance on`";
    let text = call(&fake, &["status"]).ends(0);
    let section = format!(
        "

Fault tolerance:
  survives the loss of any one node
  survives the loss of any one of these zones: b, c
  does not survive the loss of zone a; at risk: the meta group and shard 1
  cause: {blocker}
"
    );
    assert!(text.ends_with(&section), "{text}");
    assert!(text.contains("• ZONE_RISK: the meta group and shard 1 would not"), "{text}");
    let status = call(&fake, &["status", "-o", "json"]).ends(0);
    let expected = json!({
        "node_failures": 1,
        "critical_nodes": [],
        "zones": [
            { "zone": "a", "survives_loss": false, "groups_at_risk": [0, 1] },
            { "zone": "b", "survives_loss": true, "groups_at_risk": [] },
            { "zone": "c", "survives_loss": true, "groups_at_risk": [] },
        ],
        "groups_without_quorum": [],
        "blockers": [blocker],
    });
    assert_eq!(serde_json::from_str::<Value>(&status).unwrap()["fault_tolerance"], expected);
}

#[test]
fn status_counts_nodes_that_are_already_down() {
    let fake = in_zones("abc");
    for (node, expected) in [
        (3, "does not survive the loss of n1 or n2; at risk: the meta group and shards 1 2"),
        (2, "no quorum is left in the meta group and shards 1 2\n  cause: n2 n3 are unreachable"),
    ] {
        fake.always(node, Step::Refuse(Reason::Internal));
        let text = call(&fake, &["status"]).ends(0);
        assert!(text.contains(expected) && !text.contains("ZONE_RISK"), "{text}");
    }
}

#[test]
fn version_names_a_node_that_is_down() {
    let fake = in_zones("abc");
    fake.always(3, Step::Refuse(Reason::Internal));
    let called = call(&fake, &["version"]);
    assert!(called.stderr.contains("the version of n3 is unknown"), "{called:?}");
}

#[test]
fn lowering_the_replica_count_warns() {
    let fake = FakeCluster::start(3);
    let stderr = |words: &[&str]| {
        let called = call(&fake, &[&["cluster", "set", "replicas"], words].concat());
        assert_eq!(called.code, Some(0), "{called:?}");
        called.stderr
    };
    let warning = stderr(&["1"]);
    for part in ["warning: this deletes all but 1 of the 3", "set replicas 3", "--dry-run"] {
        assert!(warning.contains(part), "{warning}");
    }
    assert!(stderr(&["1", "--dry-run"]).contains("would delete"));
    assert!(!stderr(&["3"]).contains("warning"));
}

/// A cluster of three shards, and its map after 1 and 2 were merged into 4, 3 was split into 5
/// and 6, and 6 into 7 and 8.
fn resharded() -> (FakeCluster, ClusterMap) {
    let fake = FakeCluster::single();
    fake.state().map = Some(fake.map_of(1, 3));
    let mut map = fake.map_of(9, 4);
    map.shards.iter_mut().zip([4, 5, 7, 8]).for_each(|(shard, id)| shard.id = id);
    for (child, parent, second_parent) in [(4, 1, 2), (5, 3, 0), (6, 3, 0), (7, 6, 0), (8, 6, 0)] {
        map.lineage.push(ShardLineage { child, parent, second_parent, ..Default::default() });
    }
    (fake, map)
}

#[test]
fn verify_follows_splits_and_merges() {
    let children = "4\tn1 sound\n5\tn1 sound\n7\tn1 sound\n8\tn1 sound\n";
    for (verdict, parent, code) in [
        (ReplicaVerdict::Reading, "", 0),
        (ReplicaVerdict::Silent, "", 0),
        (ReplicaVerdict::Sound, "1\tn1 sound\n", 0),
        (ReplicaVerdict::Damaged, "1\tn1 damaged\n", 1),
    ] {
        let (fake, map) = resharded();
        fake.state().on_verify.insert(1, (verdict, map));
        let output = call(&fake, &["verify"]).ends(code);
        assert_eq!(output, format!("meta\tn1 sound\n{parent}{children}"));
        assert_eq!(call(&fake, &["verify", "2"]).ends(0), "4\tn1 sound\n");
        call(&fake, &["verify", "99"]).ends(2);
    }
}

#[test]
fn watch_follows_splits_and_merges() {
    let (fake, map) = resharded();
    let mut program = program();
    program.args(["--endpoints", &fake.addresses[0], "status", "-o", "raw", "--watch", "50ms"]);
    let mut child = program.spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    let is_before = |line: &String| line.starts_with("3 of 3 shards");
    lines.find(is_before);
    fake.state().map = Some(map);
    let mut after = lines.by_ref().skip_while(is_before).take(20);
    let follows = after.any(|line| line.starts_with("4 of 4 shards"));
    send(&child, Signal::INT);
    wait(&mut child);
    assert!(follows, "the replaced shards are still listed");
}
