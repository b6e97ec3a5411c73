//! Measures the cost of an idle group. It is a separate binary because it measures process memory.

use quorate_multiraft::testing::{Node, store};
use quorate_raft::{GroupId, Message};

/// Unless `QUORATE_GROUPS` says otherwise: creating the storage of ten thousand takes minutes.
const GROUPS: u64 = 1_000;

/// The bytes of this process that are in memory, without its code.
fn resident() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("a readable page");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("it has that");
    let kilobytes = line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number");
    kilobytes << 10
}

#[test]
fn a_group_that_rests_takes_at_most_16_kib_beside_its_storage() {
    let count = std::env::var("QUORATE_GROUPS").map_or(GROUPS, |it| it.parse().expect("a number"));
    let node = Node::start();
    node.do_not_record(|message| !matches!(message, Message::Pulse { .. }));
    let store = |group| store(&node.sled, &node.budget, GroupId(group), 3);
    let stores: Vec<_> = (1..=count).map(store).collect();
    let before = resident();
    for store in stores {
        let group = store.header().group;
        node.engine.add(store, None, false).expect("it is new");
        node.engine.campaign(group);
    }
    let rest = |message: &Message| match message {
        Message::Pulse { groups, .. } => groups.count == count,
        _ => false,
    };
    node.wait_sent(|envelope| rest(&envelope.message));
    let each = (resident() - before) / count;
    println!("{each} bytes each");
    assert!(each <= 16 << 10, "{each} bytes each");
}
