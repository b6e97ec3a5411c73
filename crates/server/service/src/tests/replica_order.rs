//! Requests at a replica that is slow or cut off, and the order in which others are tried.

use quorate_gossip::{Fault, Faults};
use quorate_proto::v1::{ReadLevel, ReadOptions};

use super::*;

/// Runs a test on node 2, a voter without a leader. Node 1 serves the shard, and node 3 is silent.
fn run_at_voter(test: impl AsyncFnOnce(&Node)) {
    block_on(async {
        let ((listener, address), (_silent, nowhere)) = (silent_node().await, silent_node().await);
        let healthy = Node::start(1, &address);
        let _server = serve_on(listener, &healthy.kv);
        healthy.put("k", vec![1]).await;
        let others = [2, 3].map(|id| MapNode { id, ..holder(&nowhere) });
        let voter = Node::with(2, [holder(&address)].into_iter().chain(others).collect(), |_| {});
        test(&voter).await;
        voter.stop();
        healthy.stop();
    });
}

fn report(node: &Node, unreachable: &[u64], active: &[Fault]) {
    node.shared.members.publish_faults(Faults {
        unreachable: unreachable.iter().copied().collect(),
        active: active.iter().copied().collect(),
        ..Faults::default()
    });
}

fn remember_leader(node: &Node, leader: u64) {
    node.shared.observations.record_response(NodeId(leader), GroupId(1), leader);
}

/// Returns the node that served a read, and the level that it delivered.
async fn read(node: &Node, timeout: &str, level: ReadLevel) -> Result<(u64, ReadLevel), Reason> {
    let max_staleness = Duration::from_secs(1).try_into().ok();
    let read = Some(ReadOptions { level: level.into(), max_staleness, ..ReadOptions::default() });
    let request = GetRequest { key: "k".into(), read, ..GetRequest::default() };
    let response = node.store().read(&context(timeout), &request).await;
    let receipt = response.map_err(|failure| failure.reason())?.receipt.expect("a receipt");
    Ok((receipt.node_id, receipt.level()))
}

#[test]
fn a_slow_replica_forwards_every_level_but_stale() {
    use ReadLevel::{Bounded, Lease, Linearizable, Session, Stale};
    run_at_voter(async |voter| {
        report(voter, &[], &[Fault::SlowNode(2)]);
        remember_leader(voter, 1);
        for level in [Linearizable, Lease, Session, Bounded] {
            assert_eq!(read(voter, "20S", level).await, Ok((1, level)));
        }
        assert_eq!(read(voter, "20S", Stale).await, Ok((2, Stale)));

        report(voter, &[1, 3], &[Fault::SlowNode(2)]);
        assert_eq!(read(voter, "20S", Session).await, Ok((2, Session)), "no other is in reach");
    });
}

#[test]
fn a_replica_without_a_leader_forwards_only_if_a_link_is_cut() {
    run_at_voter(async |voter| {
        let level = ReadLevel::Linearizable;
        remember_leader(voter, 3);
        report(voter, &[3], &[]);
        assert_eq!(read(voter, "100m", level).await, Err(Reason::NoLeader));
        assert_eq!(voter.shared.metrics.calls.forwarded.get(), 0);

        report(voter, &[3], &[Fault::link(2, 3)]);
        voter.put("l", vec![2]).await;
        assert_eq!(read(voter, "20S", level).await, Ok((1, level)));
        assert_eq!(page(voter.scan("20S", ScanRequest::default()).await).await.0, ["k", "l"]);
        assert_eq!(voter.shared.metrics.calls.forwarded.get(), 3, "none went to node 3");
    });
}

#[test]
fn a_scan_passes_a_silent_replica() {
    run_at_voter(async |voter| {
        report(voter, &[], &[Fault::SlowNode(2)]);
        remember_leader(voter, 3);
        assert_eq!(page(voter.scan("6S", ScanRequest::default()).await).await.0, ["k"]);
        assert!(voter.shared.observations.is_silent(NodeId(3)));
    });
}

#[test]
fn slow_replicas_are_tried_after_healthy_ones_and_before_silent_ones() {
    block_on(async {
        let node = Node::with(9, (1..=3).map(|id| MapNode { id, ..holder("") }).collect(), |_| {});
        for [healthy, slow, silent] in [[1, 2, 3], [3, 2, 1], [2, 1, 3]] {
            report(&node, &[silent], &[Fault::SlowNode(slow)]);
            assert_eq!(peers::next_hop(&node.shared, GroupId(1)), Some(NodeId(healthy)));
            report(&node, &[healthy, silent], &[Fault::SlowNode(slow)]);
            assert_eq!(peers::next_hop(&node.shared, GroupId(1)), Some(NodeId(slow)));
        }
        node.stop();
    });
}
