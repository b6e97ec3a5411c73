//! The middleware counts each request once, with the code that its caller received.

use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use quorate_proto::v1::cluster_server::Cluster;
use quorate_proto::v1::{
    Failure, GetInfoRequest, MultiGetRequest, NodePhase, Outcome, ReadLevel, UpdateRequest,
};
use quorate_router::lifecycle::{Lifecycle, MemberStanding};
use quorate_router::read::{self, Consistency};

use super::*;
use crate::cluster::ClusterService;
use crate::health::Health;

/// The services of a node that has only begun, and what they count.
struct Young {
    kv: KvService,
    cluster: ClusterService,
    registry: Registry,
    life: Arc<Lifecycle>,
}

impl Young {
    fn new() -> Self {
        let mut registry = Registry::default();
        let metrics = Arc::new(ServiceMetrics::register(&mut registry));
        let cell = NodeContextCell::default();
        let life = cell.lifecycle.clone();
        let calls = Middleware::new(cell.clone(), metrics);
        let flags = BTreeMap::from([(Key::DataDir, "nowhere".to_owned())]);
        let layers = Layers::new(flags, &Environment::from_pairs([]), None).expect("the layers");
        let config = resolve(&layers, 256 << 20).expect("a configuration").config;
        let cluster = ClusterService::new(
            calls.clone(),
            Arc::new(config),
            Health::new(cell),
            Arc::new(|_, _| unreachable!("no order is given")),
        );
        Self { kv: KvService::new(calls), cluster, registry, life }
    }

    /// The series of counted requests: method, code, level and number.
    fn counted(&self) -> Vec<String> {
        counted(&self.registry)
    }
}

fn counted(registry: &Registry) -> Vec<String> {
    let mut text = String::new();
    encode(&mut text, registry).expect("text");
    let mut series: Vec<String> = text
        .lines()
        .filter_map(|line| line.strip_prefix("requests_total"))
        .map(|line| line.replace(['"', '{', '}'], "").replace(',', " "))
        .collect();
    series.sort();
    series
}

#[test]
fn calls_before_the_node_is_ready_are_counted() {
    block_on(async {
        let young = Young::new();
        let get = GetRequest { key: Bytes::from_static(b"k"), ..GetRequest::default() };
        let refused = young.kv.get(Request::new(get)).await.expect_err("it is starting");
        assert_eq!(refused.code(), tonic::Code::Unavailable);
        let multi = young.kv.multi_get(Request::new(MultiGetRequest::default())).await;
        assert_eq!(multi.err().map(|status| status.code()), Some(tonic::Code::Unavailable));
        for _ in 0..2 {
            young.cluster.get_info(Request::new(GetInfoRequest::default())).await.expect("facts");
        }
        assert_eq!(
            young.counted(),
            [
                "method=Get code=UNAVAILABLE level=linearizable 1",
                "method=GetInfo code=OK level=none 2",
                "method=MultiGet code=UNAVAILABLE level=linearizable 1",
            ]
        );
    });
}

#[test]
fn only_a_member_serves_even_stale_reads() {
    run(|node| async {
        let mut cell = NodeContextCell::default();
        cell.lifecycle = node.shared.lifecycle.clone();
        cell.set(node.shared.clone());
        let calls = Middleware::new(cell, node.shared.metrics.clone());
        let (kv, life) = (KvService::new(calls.clone()), calls.lifecycle());
        let read = async || {
            let mut get = GetRequest { key: "k".into(), ..GetRequest::default() };
            get.read.get_or_insert_default().set_level(ReadLevel::Stale);
            kv.get(Request::new(get)).await.map(drop).map_err(|status| status.code())
        };
        for membership in [MemberStanding::Unconfirmed, MemberStanding::Out("a clone".into())] {
            life.set_membership(membership);
            assert_eq!(read().await, Err(tonic::Code::Unavailable));
            assert_eq!(life.phase(), NodePhase::Starting);
            life.set_membership(MemberStanding::Member);
            assert_eq!((read().await, life.phase()), (Ok(()), NodePhase::Ready));
        }

        let in_flight = calls.unary(Request::new(UpdateRequest::default()), |_, _, _| async {
            life.exclude("removed".into());
            Ok(())
        });
        let status = in_flight.await.expect_err("it is not acknowledged");
        let (failure, _) = Failure::from_details(status.details()).expect("details");
        assert_eq!(failure.outcome(), Outcome::Unknown);
        life.set_membership(MemberStanding::Member);
        assert_eq!(read().await, Err(tonic::Code::Unavailable));
        node.stop();
    });
}

/// Both look at the phase and then enter another one.
#[test]
fn a_node_that_drains_does_not_become_ready() {
    let life = Lifecycle::default();
    life.enter(NodePhase::Starting, "");
    // The drain begins between the look of readiness and what follows from it.
    life.enter(NodePhase::Draining, "it goes down");
    assert!(!life.advance(NodePhase::Starting, NodePhase::Ready, ""));
    assert!(!life.advance(NodePhase::Starting, NodePhase::Starting, "it waits"));
    assert_eq!((life.phase(), life.detail().as_str()), (NodePhase::Draining, "it goes down"));
}

#[test]
fn a_node_that_starts_says_what_it_waits_for_if_it_knows() {
    let cell = NodeContextCell::default();
    let said = || cell.open().err().expect("its storage is not open").message;
    assert_eq!(said(), "the node is starting");
    cell.lifecycle.enter(NodePhase::Starting, "it opens its storage");
    assert_eq!(said(), "the node is starting: it opens its storage");
}

#[test]
fn a_drain_sees_a_call_before_that_has_read_the_phase() {
    let young = Young::new();
    let life = young.life.clone();
    let held = life.hold_detail();
    let call = std::thread::spawn(move || {
        let get = GetRequest { key: Bytes::from_static(b"k"), ..GetRequest::default() };
        block_on(async {
            young.kv.get(Request::new(get)).await.expect_err("the node is starting");
        });
    });
    let began = std::time::Instant::now();
    while life.in_flight() == 0 {
        assert!(began.elapsed() < Duration::from_secs(10), "it reads the phase without a count");
        std::thread::yield_now();
    }
    drop(held);
    call.join().expect("it is rejected");
    assert_eq!(life.in_flight(), 0);
}

#[test]
fn a_scan_is_counted_at_its_end_and_once() {
    run(|node| async {
        node.put("key", vec![1]).await;
        let mut registry = Registry::default();
        let metrics = Arc::new(ServiceMetrics::register(&mut registry));
        let cell = NodeContextCell::default();
        cell.set(node.shared.clone());
        let life = cell.lifecycle.clone();
        let kv = KvService::new(Middleware::new(cell, metrics));
        let begin = async || {
            let scan = kv.scan(Request::new(ScanRequest::default())).await;
            scan.expect("it begins").into_inner()
        };
        let read = begin().await;
        assert_eq!(life.in_flight(), 1, "a drain waits for it");
        assert_eq!(counted(&registry), Vec::<String>::new(), "it was not read yet");
        page(read).await;
        assert_eq!(life.in_flight(), 0);
        assert_eq!(counted(&registry), ["method=Scan code=OK level=linearizable 1"]);
        drop(begin().await);
        assert_eq!(
            counted(&registry),
            [
                "method=Scan code=CANCELLED level=linearizable 1",
                "method=Scan code=OK level=linearizable 1",
            ]
        );
        let threads = node.shared.scan_threads.clone();
        let _busy =
            futures::future::join_all((0..SCAN_THREADS).map(|_| threads.take(None, 1))).await;
        let mut request = Request::new(ScanRequest::default());
        request.set_timeout(Duration::from_millis(200));
        let mut refused = kv.scan(request).await.expect("it begins").into_inner();
        let status = refused.next().await.expect("an answer").expect_err("no thread was free");
        assert_eq!(status.code(), tonic::Code::ResourceExhausted);
        assert!(
            counted(&registry)
                .contains(&"method=Scan code=RESOURCE_EXHAUSTED level=linearizable 1".to_owned())
        );
        node.stop();
    });
}

/// A slow call is logged with them.
#[test]
fn a_call_notes_the_stages_that_it_has_passed() {
    run(|node| async move {
        node.put("k", vec![1]).await;
        let shard = node.shared.engine.shards().get(GroupId(1)).expect("its shard");
        let context = context("5S");
        let ready = read::ready(&node.shared, &context, &shard, &Consistency::Linearizable).await;
        assert!(ready.is_ok());
        let stages: Vec<_> = context.stages.lock().iter().map(|(stage, _)| *stage).collect();
        assert_eq!(stages, ["leader confirmed", "applied"]);
        node.stop();
    });
}
