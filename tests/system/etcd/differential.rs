//! Sends the same random requests to etcd and to Quorate, and compares responses and events.
//!
//! Revisions must be equal too. The generator avoids, and the comparison removes, only differences
//! that docs/etcd.md lists.

#![cfg(feature = "full")]

mod generator;
mod messages;
mod services;

use std::collections::BTreeSet;

use quorate_proto::etcdserverpb::request_op::Request as Operation;
use quorate_proto::etcdserverpb::watch_create_request::FilterType;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{
    DeleteRangeRequest, Event, PutRequest, WatchCancelRequest, WatchCreateRequest, WatchResponse,
};
use quorate_tests::needs::{Need, met};
use tonic::transport::Channel;

use super::{RealEtcd, Watch, bytes, connect, leader, revision, start};
use generator::Generator;
use messages::Request;

/// The number of nodes in each concurrent run.
const RUNS: [u64; 4] = [1, 1, 1, 3];
const REQUESTS_PER_RUN: usize = 26_000;

/// The errors that every run must provoke.
const ERRORS: [&str; 10] = [
    "key is not provided",
    "key not found",
    "value is provided",
    "lease is provided",
    "duplicate key given in txn request",
    "mvcc: required revision has been compacted",
    "mvcc: required revision is a future revision",
    "requested lease not found",
    "lease already exists",
    "too large lease TTL",
];

/// etcd's side and Quorate's.
type Both<T> = [T; 2];

struct Run {
    nodes: Both<Channel>,
    /// Watchers of all keys.
    all: Both<Watch>,
    /// Random watchers whose events are not compared yet.
    watchers: Vec<(WatchCreateRequest, Both<Watch>)>,
    /// The current revision.
    last: i64,
    compacted: i64,
    errors: BTreeSet<String>,
    events: usize,
}

impl Run {
    async fn new(nodes: Both<Channel>) -> Run {
        let (key, range_end) = (bytes("\0"), bytes("\0"));
        let all = WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
        let (theirs, _) = Watch::open(&nodes[0], all.clone()).await;
        let (ours, created) = Watch::open(&nodes[1], all).await;
        assert_eq!(revision(created.header), 1);
        let (watchers, errors) = Default::default();
        Run { nodes, all: [theirs, ours], watchers, last: 1, compacted: 0, errors, events: 0 }
    }

    async fn compare(&mut self, request: &Request) {
        let (theirs, ours) =
            tokio::join!(request.send(&self.nodes[0]), request.send(&self.nodes[1]));
        if theirs.as_ref().is_ok_and(|it| it.revision() > self.last) {
            assert!(ours.is_ok(), "{request:?}\n{theirs:?}\n{ours:?}");
            let theirs = self.all[0].next().await.events;
            let ours = self.all[1].next().await.events;
            self.last += 1;
            assert_eq!(theirs, ours, "{request:?}");
            self.events += ours.len();
        }
        let [theirs, ours] = [theirs, ours].map(|result| {
            let error = |it: tonic::Status| (it.code(), it.message().to_owned());
            result.map(|response| response.normalize(request)).map_err(error)
        });
        assert_eq!(theirs, ours, "{request:?}");
        match (request, theirs) {
            (_, Err((_, text))) => _ = self.errors.insert(text),
            (Request::Compact(revision), _) => self.compacted = *revision,
            _ => {}
        }
    }

    async fn watch(&mut self, request: WatchCreateRequest) {
        let (mut theirs, first) = Watch::open(&self.nodes[0], request.clone()).await;
        let (mut ours, second) = Watch::open(&self.nodes[1], request.clone()).await;
        let is_refused = first.canceled;
        assert_same(&request, [first, second]);
        if is_refused {
            return;
        }
        if (1..self.compacted).contains(&request.start_revision) {
            assert_same(&request, [theirs.next().await, ours.next().await]);
        } else {
            self.watchers.push((request, [theirs, ours]));
        }
    }

    /// Compares all events of the random watchers, and cancels them.
    async fn finish_watchers(&mut self) {
        for (request, mut watches) in std::mem::take(&mut self.watchers) {
            // One of these two changes is the watcher's last event.
            let key = request.key.clone();
            let put = PutRequest { key: key.clone(), ..Default::default() };
            self.compare(&Request::Kv(Operation::RequestPut(put))).await;
            let delete = DeleteRangeRequest { key, ..Default::default() };
            self.compare(&Request::Kv(Operation::RequestDeleteRange(delete))).await;
            let omits_delete = request.filters.contains(&(FilterType::Nodelete as i32));
            let last = self.last - i64::from(omits_delete);
            let theirs = events_until(&mut watches[0], last).await;
            let ours = events_until(&mut watches[1], last).await;
            // At the compaction revision, etcd has lost the deletions and the previous values.
            let [theirs, ours] = [theirs, ours].map(|mut events| {
                events.retain(|event| revision_of(event) > self.compacted);
                events
            });
            assert_eq!(theirs, ours, "{request:?}");
            self.events += ours.len();
            let cancel = WatchCancelRequest { watch_id: request.watch_id };
            watches.iter_mut().for_each(|it| it.send(RequestUnion::CancelRequest(cancel)));
            assert_same(&request, [watches[0].next().await, watches[1].next().await]);
        }
    }
}

fn assert_same(request: &WatchCreateRequest, responses: Both<WatchResponse>) {
    let [theirs, ours] = responses.map(|response| WatchResponse { header: None, ..response });
    assert_eq!(theirs, ours, "{request:?}");
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().expect("a key").mod_revision
}

async fn events_until(watch: &mut Watch, last: i64) -> Vec<Event> {
    let mut events = Vec::new();
    while events.last().is_none_or(|event| revision_of(event) < last) {
        events.extend(watch.next().await.events);
    }
    events
}

/// Returns the number of compared events.
async fn run(nodes: u64, seed: u64) -> usize {
    let (cluster, etcd) = tokio::join!(start(nodes), RealEtcd::start());
    let follower = leader(&cluster).await % nodes + 1;
    let mut run = Run::new([etcd.connect(), connect(&cluster, follower)]).await;
    let mut generator = Generator::new(seed);
    for _ in 0..REQUESTS_PER_RUN {
        (generator.last, generator.compacted) = (run.last, run.compacted);
        if let Some(watcher) = generator.watcher() {
            run.watch(watcher).await;
        }
        let request = generator.request();
        // Whether a compaction overtakes a watcher depends on timing.
        if matches!(request, Request::Compact(_)) || run.watchers.len() > 3 {
            run.finish_watchers().await;
        }
        run.compare(&request).await;
    }
    run.finish_watchers().await;
    for error in ERRORS {
        assert!(run.errors.contains(&format!("etcdserver: {error}")), "never provoked: {error}");
    }
    cluster.wait_converged().await;
    run.events
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_and_events_agree_with_etcd() {
    if !met("responses_and_events_agree_with_etcd", Need::Etcd) {
        return;
    }
    let seeds = (0..).map(|number| quorate_tests::seed().wrapping_add(number));
    let runs = RUNS.into_iter().zip(seeds).map(|(nodes, seed)| run(nodes, seed));
    let events: usize = quorate_tests::runs::concurrently(runs).await.into_iter().sum();
    let requests = RUNS.len() * REQUESTS_PER_RUN;
    eprintln!("{requests} requests and {events} events agree");
    assert!(events > requests / 2);
}
