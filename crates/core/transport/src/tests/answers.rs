//! What a node learns about its own membership from its peers.

use quorate_proto::ids::Incarnation;
use quorate_proto::secret::ClusterSecret;
use quorate_raft::NodeId;

use super::caller::lone_node;
use super::support::*;
use crate::*;

fn wait_for_answer(node: &Node, answer: &Answer) {
    node.wait_view(2, &format!("{answer:?}"), |_| node.transport.answers()[0] == *answer);
}

#[test]
fn a_removed_or_replaced_node_learns_the_epoch_and_silence_does_not_undo_that() {
    let (fixture, mut nodes) = cluster(2);
    let members = fixture.targets(&[nodes[0].address, nodes[1].address]);
    let mut replaced = members.clone();
    replaced.get_mut(&NodeId(1)).unwrap().incarnation = Incarnation(1);
    for (epoch, targets, answer) in [
        (7, PeerTargets::new(), Answer::Excluded(7)),
        (7, members, Answer::Accepted(7)),
        (9, replaced, Answer::Excluded(9)),
    ] {
        nodes[1].transport.set_peers(&targets);
        nodes[1].transport.set_map(epoch, 0);
        wait_for_answer(&nodes[0], &answer);
    }
    nodes[1].kill();
    nodes[0].wait_view(2, "silence", |view| view.detail.starts_with("cannot reach"));
    assert_eq!(nodes[0].transport.answers(), [Answer::Excluded(9)]);
}

#[test]
fn another_secret_or_cluster_is_no_answer() {
    let (ours, theirs) = (TestCluster::new(2).form("ours"), TestCluster::new(2).form("theirs"));
    let wrong = PeerCredentials::from_secret(&ClusterSecret::from_bytes([8; 32]));
    for (of, secret) in [(&ours, wrong), (&theirs, key())] {
        let peer = of.start_with(&secret, of.copy(1), 0, listener(), &PeerTargets::new(), &|_| {});
        peer.transport.set_map(7, 0);
        let node = lone_node(&ours, &peer.address.to_string());
        node.wait_view(2, "a refusal", |view| view.detail.starts_with("refused"));
        assert_eq!(node.transport.answers(), [Answer::Missing]);
    }
}

#[test]
fn a_second_process_learns_that_it_is_a_duplicate() {
    let (fixture, nodes) = cluster(2);
    wait_for_answer(&lone_node(&fixture, &nodes[1].address.to_string()), &Answer::Duplicate);
    assert_eq!(nodes[0].transport.answers(), [Answer::Accepted(0)]);
}
