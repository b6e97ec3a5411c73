//! What keeps a large cluster cheap: patient handshakes, repeats, and lanes on demand.

use quorate_proto::raft::v1 as wire;
use wire::link_request::Content;

use super::caller::*;
use super::fake_peer::*;
use super::support::*;
use crate::*;

/// Two nodes that have only their control links.
fn pair() -> (TestCluster, Node, Node) {
    let (fixture, first, second) = (TestCluster::new(2).form("test"), listener(), listener());
    let targets = fixture.targets(&[first.local_addr().unwrap(), second.local_addr().unwrap()]);
    let one = fixture.start(0, first, &targets, &|_| {});
    let two = fixture.start(1, second, &targets, &|_| {});
    one.recorder.wait_connected(NodeId(2));
    two.recorder.wait_connected(NodeId(1));
    (fixture, one, two)
}

fn deliver_once(from: &Node, to: &Node) {
    let message = append(1, from, to, 1, 4_096);
    from.transport.send(to.id(), message.clone());
    to.recorder.wait_for(&Event::Delivered(from.id(), LinkKind::Bulk, message));
}

#[test]
fn the_bulk_lane_opens_for_its_first_message_and_delivers_it() {
    let (_fixture, one, two) = pair();
    let peer = one.transport.shared.peer(NodeId(2)).unwrap();
    one.wait_stable(2);
    assert_eq!(peer.fence.borrow().connections, 2);
    deliver_once(&one, &two);
    assert_eq!(peer.fence.borrow().connections, 3);
}

#[test]
fn a_bulk_lane_that_cannot_dial_uses_the_control_connection() {
    let (fixture, one, two) = pair();
    let closed = listener().local_addr().unwrap();
    one.transport.set_peers(&fixture.targets(&[one.address, closed]));
    deliver_once(&one, &two);
}

#[test]
fn only_a_peer_that_accepts_repeats_is_sent_them() {
    for accepts_repeats in [false, true] {
        let fixture = TestCluster::new(2).form("test");
        let hello = wire::Hello { accepts_repeats, ..hello(&fixture, wire::Lane::Control) };
        let (lists, received) = std::sync::mpsc::channel();
        let (_runtime, address) = serve_fake(FakePeer { hello, reads: true, lists: Some(lists) });
        let _node = lone_node(&fixture, &address.to_string());
        let lists = [(); 3].map(|()| received.recv_timeout(TIMEOUT).unwrap());
        assert_eq!(lists[0].repeated_after_ms, None);
        let repeats = lists.iter().any(|list| list.repeated_after_ms.is_some());
        assert_eq!(repeats, accepts_repeats, "{lists:?}");
    }
}

#[test]
fn a_handshake_waits_for_a_slow_disk() {
    let (fixture, first, second) = (TestCluster::new(2).form("test"), listener(), listener());
    let targets = fixture.targets(&[first.local_addr().unwrap(), second.local_addr().unwrap()]);
    let _two = fixture.start(1, second, &targets, &|_| {});
    let (disk, began) = (fixture.stores[1].0.lock(), Instant::now());
    let one = fixture.start(0, first, &targets, &|_| {});
    one.wait_view(2, "the end of the stall", |view| {
        assert_eq!(view.detail, "not yet dialled", "the first attempt has ended");
        began.elapsed() >= Duration::from_secs(3)
    });
    drop(disk);
    one.recorder.wait_connected(NodeId(2));
}

#[test]
fn silent_peers_do_not_keep_the_turns_to_dial() {
    let size = link::DIALS_MAX + 2;
    let fixture = TestCluster::new(size as u64).form("test");
    let mut listeners: Vec<_> = (0..size).map(|_| listener()).collect();
    let addresses: Vec<_> = listeners.iter().map(|it| it.local_addr().unwrap()).collect();
    let targets = fixture.targets(&addresses);
    let [last, other] =
        [1, 2].map(|back| fixture.start(size - back, listeners.pop().unwrap(), &targets, &|_| {}));
    other.recorder.wait_connected(last.id());
    assert_eq!(other.view(1).detail, "not yet dialled", "it waited for a silent peer");
}

#[test]
fn a_cancelled_handshake_is_no_authentication_failure() {
    let (fixture, node, caller) = node_and_caller(2);
    let hello = request(Content::Hello(hello(&fixture, wire::Lane::Control)));
    let (sender, mut responses) = caller.link_unproven(vec![hello]).unwrap();
    caller.next(&mut responses).unwrap().expect("a challenge");
    drop(sender);
    while let Ok(Some(_)) = caller.next(&mut responses) {}
    assert_eq!(node.service.auth_failures(), 0);
}
