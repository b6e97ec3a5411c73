//! Rejection of invalid Hellos and protocol violations, by clients and servers.

use std::assert_matches;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::raft::v1 as wire;
use quorate_raft::{Message, NodeId, Term};
use tonic::Code;
use wire::link_request::Content;

use super::caller::*;
use super::fake_peer::*;
use super::support::*;
use crate::*;

/// What can be wrong with a Hello of node 2 to node 1, and a part of the sentence about it.
fn wrong_hellos(fixture: &TestCluster, lane: wire::Lane) -> Vec<(wire::Hello, &'static str)> {
    let changed = |change: fn(&mut wire::Hello)| {
        let mut hello = hello(fixture, lane);
        change(&mut hello);
        hello
    };
    vec![
        (changed(|h| h.cluster_id = Bytes::from(vec![1; 16])), "node 2 belongs to cluster 0101"),
        (changed(|h| h.cluster_id = Bytes::new()), "node 2 sent no cluster id"),
        (changed(|h| h.to_node = 3), "node 2 expects node 3, but this is node 1"),
        (
            changed(|h| h.to_incarnation = Bytes::from(vec![1; 16])),
            "node 2 expects another data directory at node 1",
        ),
        (
            changed(|h| h.from_incarnation = Bytes::from(vec![1; 16])),
            "node 2 has the data directory of incarnation 0101",
        ),
        (changed(|h| h.from_incarnation = Bytes::new()), "node 2 sent no incarnation"),
        (changed(|h| h.start_id = 0), "node 2 sent no start id"),
        (
            changed(|h| h.feature_version = 0),
            "node 2 runs an older binary, of format level 0, but the cluster has version 1",
        ),
        (
            changed(|h| (h.wire_version_min, h.wire_version_max) = (3, 4)),
            "node 2 speaks wire versions 3 to 4, node 1 speaks 2 to 2",
        ),
        (
            changed(|h| (h.wire_version_min, h.wire_version_max) = (1, 1)),
            "node 2 speaks wire versions 1 to 1, node 1 speaks 2 to 2",
        ),
    ]
}

#[test]
fn a_wrong_hello_is_refused_by_the_called_node() {
    let (fixture, _node, caller) = node_and_caller(2);
    for lane in [wire::Lane::Control, wire::Lane::Bulk] {
        for (hello, part) in wrong_hellos(&fixture, lane) {
            let (_sender, mut responses) =
                caller.link(vec![request(Content::Hello(hello))]).unwrap();
            match caller.next(&mut responses).unwrap().unwrap().content {
                Some(wire::link_response::Content::Refusal(refusal)) => {
                    assert!(refusal.sentence.contains(part), "{part}: {}", refusal.sentence);
                    assert_eq!(refusal.from_node, 1);
                }
                other => panic!("{part}: {other:?}"),
            }
            assert!(caller.next(&mut responses).unwrap().is_none(), "{part}: the link continues");
        }
        // The right one is taken.
        let (_sender, mut responses) =
            caller.link(vec![request(Content::Hello(hello(&fixture, lane)))]).unwrap();
        match caller.next(&mut responses).unwrap().unwrap().content {
            Some(wire::link_response::Content::Hello(answer)) => {
                assert_eq!((answer.from_node, answer.to_node, answer.lane()), (1, 2, lane));
            }
            other => panic!("{other:?}"),
        }
    }
    // A node that is not recorded.
    let stranger = wire::Hello { from_node: 9, ..hello(&fixture, wire::Lane::Control) };
    let (_sender, mut responses) = caller.link(vec![request(Content::Hello(stranger))]).unwrap();
    match caller.next(&mut responses).unwrap().unwrap().content {
        Some(wire::link_response::Content::Refusal(refusal)) => {
            assert_eq!(refusal.sentence, "node 9 is not a member that node 1 knows");
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_wrong_hello_is_refused_by_the_calling_node() {
    let fixture = TestCluster::new(2).form("test");
    let mut wrong = wrong_hellos(&fixture, wire::Lane::Control);
    let third = wire::Hello { from_node: 3, ..hello(&fixture, wire::Lane::Control) };
    wrong.push((third, "is node 3, not node 2"));
    for (hello, part) in wrong {
        let (_runtime, address) = serve_fake(FakePeer { hello, reads: true, lists: None });
        let node = lone_node(&fixture, &address.to_string());
        let view = node.wait_view(2, part, |view| view.detail.starts_with("refused: "));
        assert!(view.detail.contains(part), "{part}: {view:?}");
        assert!(!view.connected);
        assert_eq!(node.recorder.all(), [], "{part}");
    }
}

/// Two clusters that were pointed at each other: each side says the same thing about the other.
#[test]
fn nodes_of_two_clusters_refuse_each_other_on_both_sides() {
    let (one, other) = (TestCluster::new(2).form("one"), TestCluster::new(2).form("other"));
    let (first, second) = (listener(), listener());
    let addresses = [first.local_addr().unwrap(), second.local_addr().unwrap()];
    let first = one.start(0, first, &one.targets(&addresses), &|_| {});
    let second = other.start(1, second, &other.targets(&addresses), &|_| {});
    for (node, peer) in [(&first, 2), (&second, 1)] {
        let view = node.wait_view(peer, "a refusal", |view| view.detail.starts_with("refused: "));
        assert!(view.detail.contains("belongs to cluster"), "{view:?}");
        assert_eq!(node.recorder.all(), []);
    }
    assert!(first.view(2).detail.contains(&one.identities[0].cluster_id().unwrap().to_string()));
    assert!(first.view(2).detail.contains("(other)"), "the sentence is the called node's");
}

#[test]
fn a_node_that_is_not_ready_is_tried_again_soon() {
    let fixture = TestCluster::new(2).form("test");
    let (mine, theirs) = (listener(), listener());
    let targets = fixture.targets(&[mine.local_addr().unwrap(), theirs.local_addr().unwrap()]);
    let node = fixture.start(0, mine, &targets, &|_| {});
    // Node 2 answers questions only: it has not formed yet.
    let address = theirs.local_addr().unwrap();
    let identity = std::sync::Arc::clone(&fixture.identities[1]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    serve(&runtime, PeerService::new(identity, key()), theirs);
    node.wait_view(2, "the reason", |view| view.detail.contains("node 2 is not ready for peers"));
    runtime.shutdown_background();
    let _ready = fixture.start(1, listen_again(address), &targets, &|_| {});
    node.recorder.wait_connected(NodeId(2));
}

#[test]
fn a_protocol_violation_closes_the_link_with_an_error() {
    let (fixture, node, caller) = node_and_caller(3);
    let honest = |from: u64, to: u64| {
        let message = Message::VoteReply { asked: Term(1), granted: true };
        convert::to_wire(envelope(1, NodeId(from), NodeId(to), message))
    };
    let mut empty = honest(2, 1);
    empty.message = None;
    let hello = || request(Content::Hello(hello(&fixture, wire::Lane::Control)));
    let cases = [
        (vec![frame(1, vec![])], "a link must open with a Hello"),
        (vec![hello(), frame(2, vec![])], "frame 2 came after frame 0"),
        (vec![hello(), frame(1, vec![]), frame(1, vec![])], "frame 1 came after frame 1"),
        (vec![hello(), hello()], "expected a frame after the handshake"),
        (vec![hello(), wire::LinkRequest { content: None }], "expected a frame"),
        (vec![hello(), frame(1, vec![empty])], "no message of a known kind"),
        (
            vec![hello(), frame(1, vec![honest(3, 1)])],
            "a message from node 3 to node 1 came on a link from node 2 to node 1",
        ),
        (vec![hello(), frame(1, vec![honest(2, 3)])], "a message from node 2 to node 3 came on"),
    ];
    for (requests, part) in cases {
        let ended = match caller.link(requests) {
            Ok((_sender, mut responses)) => loop {
                match caller.next(&mut responses) {
                    Ok(Some(_)) => {}
                    Ok(None) => panic!("{part}: ended without a word"),
                    Err(status) => break status,
                }
            },
            Err(status) => status,
        };
        assert_eq!(ended.code(), Code::InvalidArgument, "{part}: {ended:?}");
        assert!(ended.message().contains(part), "{part}: {ended:?}");
    }
    assert_eq!(node.recorder.all(), [], "nothing of it was delivered");

    // A message above the decode limit ends the link too, and the node continues.
    let large =
        convert::to_wire(append_between(1, NodeId(2), NodeId(1), 1, PEER_MESSAGE_BYTES_MAX));
    let (_sender, mut responses) = caller.link(vec![hello(), frame(1, vec![large])]).unwrap();
    while let Ok(Some(_)) = caller.next(&mut responses) {}
    let (_sender, mut responses) =
        caller.link(vec![hello(), frame(1, vec![honest(2, 1)])]).unwrap();
    caller.next(&mut responses).unwrap().unwrap();
    node.recorder.wait("the honest message", |heard| (heard.len() == 1).then_some(()));
}

#[test]
#[ignore = "full tier"]
fn a_link_without_a_hello_is_not_kept() {
    let (_fixture, _node, caller) = node_and_caller(2);
    let status = caller.link(vec![]).map(|_| ()).unwrap_err();
    assert_eq!(
        (status.code(), status.message()),
        (Code::DeadlineExceeded, "timed out waiting for the Hello")
    );
}

#[test]
fn frames_are_acknowledged_and_a_newer_link_ends_the_older() {
    let (fixture, _node, caller) = node_and_caller(2);
    let hello = || request(Content::Hello(hello(&fixture, wire::Lane::Control)));
    let (_sender, mut older) = caller.link(vec![hello(), frame(1, vec![])]).unwrap();
    let next = |responses: &mut Responses| caller.next(responses).unwrap().and_then(|a| a.content);
    assert_matches!(next(&mut older), Some(wire::link_response::Content::Hello(_)));
    let ack = Some(wire::link_response::Content::Ack(wire::Ack { number: 1 }));
    assert_eq!(next(&mut older), ack);
    let (_other, mut newer) = caller.link(vec![hello()]).unwrap();
    assert_matches!(next(&mut newer), Some(wire::link_response::Content::Hello(_)));
    assert_eq!(next(&mut older), None);
    // Another lane is another link.
    let bulk = request(Content::Hello(super::support::hello(&fixture, wire::Lane::Bulk)));
    let (_bulk, mut responses) = caller.link(vec![bulk]).unwrap();
    next(&mut responses);
    let still = async { tokio::time::timeout(Duration::from_millis(100), newer.message()).await };
    assert!(caller.runtime.block_on(still).is_err(), "the control link is not disturbed");
}
