//! Writes to keys that are past their deadline. These nodes have no sweeper.

use quorate_proto::raft::v1::command_operation::Kind;
use quorate_proto::raft::v1::{Command, CommandOperation};
use quorate_proto::v1::{ExpireRequest, IncrementRequest};
use quorate_proto::version::OVERDUE_LEVEL;
use quorate_router::proposal::{LocalProposal, propose_exempt};
use quorate_state_machine::command;

use super::*;

const HOUR: Option<prost_types::Duration> = Some(prost_types::Duration { seconds: 3600, nanos: 0 });

/// Starts a node whose keys `a` to `c` have the value 7, and were due long ago.
async fn start(cluster_version: u32) -> Node {
    let map = ClusterMap { cluster_version, ..map_of(vec![holder("")], 1) };
    let node = Node::of_map(1, map, |_| {});
    node.put("live", Vec::new()).await;
    let puts = ["a", "b", "c"].map(|key| CommandOperation {
        key: key.into(),
        kind: Some(Kind::Put("7".into())),
        ttl_ms: 1_000,
        ..Default::default()
    });
    let mut write = Command { clock_ms: 1, ..command::write(puts.to_vec(), None) };
    let proposal = LocalProposal::new(command::encode(&mut write, 1, 1));
    propose_exempt(&node.shared.engine, GroupId(1), proposal).await.expect("it is applied");
    node
}

async fn is_renewed(node: &Node) -> bool {
    let expire = ExpireRequest { key: "a".into(), ttl: HOUR, ..Default::default() };
    node.kv.expire(Request::new(expire)).await.unwrap().into_inner().found
}

#[test]
fn a_write_expires_an_overdue_key_that_reads_still_find() {
    block_on(async {
        let node = start(OVERDUE_LEVEL).await;
        let get = async |key: &'static str| {
            let get = GetRequest { key: key.into(), ..Default::default() };
            node.kv.get(Request::new(get)).await.unwrap().into_inner()
        };
        assert!(get("a").await.found);
        assert!(!is_renewed(&node).await);
        assert!(!get("a").await.found);

        let put = PutRequest { key: "b".into(), ttl: HOUR, keep_ttl: true, ..Default::default() };
        node.kv.put(Request::new(put)).await.unwrap();
        let new = get("b").await;
        assert!(new.expires_at_ms > Clock.unix_millis());
        assert_eq!(new.create_revision, new.revision);

        let add = IncrementRequest { key: "c".into(), delta: 1, ..Default::default() };
        let sum = node.kv.increment(Request::new(add)).await.unwrap().into_inner();
        assert_eq!(sum.number, 1);
        until("they are counted", || node.shared.metrics.calls.expired_keys.get() == 3).await;

        node.put("live", Vec::new()).await;
        assert_eq!(get("live").await.revision, sum.revision + 1, "a live key needs no Tick");
        node.stop();
    });
}

#[test]
fn an_older_cluster_keeps_the_key_until_the_sweeper_deletes_it() {
    block_on(async {
        let node = start(OVERDUE_LEVEL - 1).await;
        assert!(is_renewed(&node).await);
        node.stop();
    });
}
