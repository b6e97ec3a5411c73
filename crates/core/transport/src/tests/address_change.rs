//! Reconnecting after one or all nodes change their addresses.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use quorate_raft::NodeId;

use super::support::*;
use crate::*;

/// Node 2 ends, and comes back at another address; node 1 hears of that by `tell`, and finds it
/// there.
fn move_a_peer(tell: impl FnOnce(&Transport, &PeerTargets)) {
    let (fixture, mut nodes) = cluster(2);
    nodes[1].kill();
    nodes[0].recorder.wait_disconnected(NodeId(2));
    nodes[0].recorder.clear();
    let listener = listener();
    let targets = fixture.targets(&[nodes[0].address, listener.local_addr().unwrap()]);
    tell(&nodes[0].transport, &targets);
    let moved = fixture.start(1, listener, &targets, &|_| {});
    nodes[0].recorder.wait_connected(NodeId(2));
    wait_bulk(&nodes[0], &moved);
}

#[test]
fn a_peer_with_a_new_address_is_found_there() {
    move_a_peer(|transport, targets| transport.set_peers(targets));
}

#[test]
fn a_peer_that_moved_is_found_where_it_says_it_is() {
    move_a_peer(|_, _| {});
}

/// All nodes end, and come back at these addresses, of which only their flags know; each remembers
/// where the others were.
fn move_all(
    fixture: &TestCluster,
    mut nodes: Vec<Node>,
    to: Vec<std::net::TcpListener>,
) -> Vec<Node> {
    let before: Vec<SocketAddr> = nodes.iter().map(|node| node.address).collect();
    nodes.iter_mut().for_each(Node::kill);
    let to_address = |listener: &std::net::TcpListener| listener.local_addr().unwrap().to_string();
    let seeds: BTreeMap<NodeId, String> =
        (1..).map(NodeId).zip(to.iter().map(to_address)).collect();
    let targets = fixture.targets(&before);
    let start = |(index, listener)| {
        fixture.start(index, listener, &targets, &|config| config.seeds = seeds.clone())
    };
    to.into_iter().enumerate().map(start).collect()
}

fn assert_connected(nodes: &[Node]) {
    for (from, to) in nodes.iter().flat_map(|from| nodes.iter().map(move |to| (from, to))) {
        if from.id() != to.id() {
            wait_bulk(from, to);
            // The first connection may have been to where the peer was last.
            let address = to.address.to_string();
            from.wait_view(to.id().0, "its address", |view| view.address == address);
        }
    }
}

#[test]
fn nodes_that_all_moved_find_each_other_by_their_flags() {
    let (fixture, nodes) = cluster(3);
    assert_connected(&move_all(&fixture, nodes, vec![listener(), listener(), listener()]));
}

#[test]
fn nodes_that_all_moved_find_each_other_through_the_one_that_they_have_sighted() {
    let (fixture, mut nodes) = cluster(3);
    let to = [listener(), listener(), listener()];
    let targets = fixture.targets(&Vec::from_iter(nodes.iter().map(|node| node.address)));
    nodes.iter_mut().for_each(Node::kill);
    let start = |(index, listener)| fixture.start(index, listener, &targets, &|_| {});
    let nodes = Vec::from_iter(to.into_iter().enumerate().map(start));
    for node in &nodes[1..] {
        // The second is another directory that claims to be node 1.
        for sighted in &nodes[..2] {
            let incarnation = targets[&sighted.id()].incarnation;
            node.transport.suggest_address(NodeId(1), incarnation, &sighted.address.to_string());
        }
    }
    nodes[1].wait_view(3, "the reported address", |view| {
        nodes[1].transport.suggest_reported_addresses();
        view.connected
    });
    assert_connected(&nodes);
}

/// The address that the flags have from long ago: nothing answers there, and nothing refuses.
#[test]
fn a_peer_that_ends_is_noticed_at_once_whatever_the_flags_say_of_it() {
    let silent = listener();
    let seed = silent.local_addr().unwrap().to_string();
    let fixture = TestCluster::new(2).form("test");
    let listeners = [listener(), listener()];
    let addresses = listeners.each_ref().map(|listener| listener.local_addr().unwrap());
    let targets = fixture.targets(&addresses);
    let flags = BTreeMap::from([(NodeId(2), seed)]);
    let mut nodes = (0..).zip(listeners).map(|(index, listener)| {
        fixture.start(index, listener, &targets, &|config| config.seeds = flags.clone())
    });
    let (first, mut second) = (nodes.next().unwrap(), nodes.next().unwrap());
    first.recorder.wait_connected(NodeId(2));
    first.wait_stable(2);
    second.kill();
    first.recorder.wait_for(&Event::Refused(NodeId(2)));
}

/// Where node 2 was is node 1 now, and so on: another node answers there than the peer.
#[test]
fn nodes_that_changed_places_find_each_other() {
    let (fixture, mut nodes) = cluster(3);
    let addresses: Vec<SocketAddr> = nodes.iter().map(|node| node.address).collect();
    nodes.iter_mut().for_each(Node::kill);
    let to = [1, 2, 0].map(|index| listen_again(addresses[index]));
    assert_connected(&move_all(&fixture, nodes, to.into()));
}

/// A node of another cluster, with the same secret, has taken the place.
#[test]
fn a_peer_whose_place_was_taken_is_found_where_it_says_it_is() {
    let (fixture, mut nodes) = cluster(2);
    let place = nodes[1].address;
    nodes[1].kill();
    let other = TestCluster::new(3).form("other");
    let _other = other.start(2, listen_again(place), &PeerTargets::new(), &|_| {});
    let view = nodes[0].wait_view(2, "a refusal", |view| view.detail.starts_with("refused: "));
    assert!(view.detail.contains("belongs to cluster"), "{view:?}");
    let listener = listener();
    let targets = fixture.targets(&[nodes[0].address, listener.local_addr().unwrap()]);
    let moved = fixture.start(1, listener, &targets, &|_| {});
    wait_bulk(&nodes[0], &moved);
    wait_bulk(&moved, &nodes[0]);
}
