//! TTLs and lower bounds of the log time, on the leader and through another node.

use quorate_proto::v1::batch_operation::Action;
use quorate_proto::v1::condition::Expect;
use quorate_proto::v1::{
    AppendRequest, BatchOperation, BatchRequest, CompareAndSetRequest, Condition, IncrementRequest,
    MapPolicy, MultiGetRequest, PutAction,
};

use super::*;

const HOUR_MS: u64 = 3_600_000;
const HOUR: Option<prost_types::Duration> = Some(prost_types::Duration { seconds: 3600, nanos: 0 });

fn from_now(ms: u64) -> u64 {
    LogTime::from_millis(Clock.unix_millis() + ms).0
}

/// Returns the log time of a put with this lower bound.
async fn put_after(node: &Node, after: u64) -> u64 {
    let put = PutRequest { key: "k".into(), after, ..Default::default() };
    node.kv.put(Request::new(put)).await.expect("it is written").into_inner().log_time
}

fn change_map(node: &Node, change: impl FnOnce(&mut ClusterMap)) {
    let mut map = node.shared.map().expect("a map").proto().clone();
    map.epoch += 1;
    change(&mut map);
    node.shared.map.offer(Map::new(map));
}

#[test]
fn every_forwarded_write_keeps_its_ttl_and_its_lower_bound() {
    block_on(async {
        let (listener, address) = silent_node().await;
        let map = keyspaces::map_with_keyspaces(&address);
        let [node, asked] = [1, 2].map(|id| Node::of_map(id, map.clone(), |_| {}));
        let _server = serve_on(listener, &node.kv);
        let (started_ms, mut after, ttl) = (Clock.unix_millis(), from_now(1_500), HOUR);
        macro_rules! write {
            ($method:ident, $request:ident { $($fields:tt)* }) => {{
                after += 1_000;
                let request = Request::new($request { $($fields)*, after, ..Default::default() });
                let response = asked.kv.$method(request).await.unwrap().into_inner();
                assert!(response.log_time > after, stringify!($method));
                assert_eq!(response.token.unwrap().log_time, response.log_time);
            }};
        }
        let expect = Some(Condition { expect: Some(Expect::Revision(0)) });
        let action = Some(Action::Put(PutAction::default()));
        let operation = BatchOperation { key: "d".into(), action, ttl, ..Default::default() };
        write!(put, PutRequest { key: "a".into(), ttl });
        write!(compare_and_set, CompareAndSetRequest { key: "b".into(), expect, ttl });
        write!(increment, IncrementRequest { key: "c".into(), ttl });
        write!(batch, BatchRequest { operations: vec![operation] });
        write!(append, AppendRequest { keyspace: "events".into(), ttl });

        let deadlines = started_ms + HOUR_MS..=Clock.unix_millis() + HOUR_MS;
        for (keyspace, count) in [("", 4), ("events", 1)] {
            let scan = ScanRequest { keyspace: keyspace.into(), ..Default::default() };
            let messages: Vec<_> = asked.scan("10S", scan).await.collect().await;
            let rows = messages.into_iter().flat_map(|message| message.unwrap().rows);
            assert_eq!(rows.filter(|row| deadlines.contains(&row.expires_at_ms)).count(), count);
        }
    });
}

#[test]
fn reads_report_a_log_time_that_covers_their_rows() {
    block_on(async {
        let (node, asked, _server) = served_and_asked().await;
        let written = put_after(&node, 0).await;
        for node in [&node, &asked] {
            let get = GetRequest { key: "absent".into(), ..Default::default() };
            let get = node.kv.get(Request::new(get)).await.unwrap().into_inner();
            let many = MultiGetRequest { keys: vec!["k".into()], ..Default::default() };
            let mut many = node.kv.multi_get(Request::new(many)).await.unwrap().into_inner();
            let many = many.next().await.unwrap().unwrap();
            let (_, scan) = page(node.scan("10S", ScanRequest::default()).await).await;
            let receipts = [&get.receipt.unwrap(), &many.receipts[0], &scan.receipts[0]];
            assert_eq!(receipts.map(|receipt| receipt.log_time), [written; 3]);
            let tokens = [get.token, many.token, scan.token];
            assert_eq!(tokens.map(|token| token.unwrap().log_time), [written; 3]);
        }
    });
}

#[test]
fn a_bound_beyond_the_ceiling_is_awaited_briefly_or_ignored_until_it_is_accepted() {
    run(|node| async move {
        let ignored = || node.shared.metrics.calls.after_ignored.get();
        let near = from_now(2_300);
        assert!(put_after(&node, near).await > near);
        assert!(from_now(2_000) >= near, "it waited for the ceiling");

        let far = from_now(HOUR_MS);
        for after in [far, u64::MAX] {
            assert!(put_after(&node, after).await < from_now(2_001));
        }
        assert_eq!(ignored(), 2);

        let policy = MapPolicy { accepted_time_ms: LogTime(far).millis(), ..Default::default() };
        change_map(&node, |map| map.policy = Some(policy));
        assert!(put_after(&node, far + 5).await > far + 5);
        change_map(&node, |map| map.policy = None);
        assert!(put_after(&node, far).await > far);
        assert_eq!(ignored(), 2, "the shard's log time was already above the bound");
    });
}

#[test]
fn a_ttl_is_not_offered_before_its_cluster_version() {
    run(|node| async move {
        change_map(&node, |map| map.cluster_version = 4);
        let put = PutRequest { key: "k".into(), ttl: HOUR, ..Default::default() };
        let status = node.kv.put(Request::new(put)).await.unwrap_err();
        let (failure, _) = Failure::from_details(status.details()).unwrap();
        assert_eq!(failure.reason(), Reason::NotOffered);
        assert!(failure.message.contains("TTL"), "{failure:?}");
        let after = from_now(1_000);
        assert!(put_after(&node, after).await > after, "a lower bound needs no new command");
    });
}
