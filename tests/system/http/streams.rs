//! Watches at the limits of each port.

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_proto::v1::history_client::HistoryClient;
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::{PutRequest, WatchRequest};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::failure;
use quorate_tests::{WatchedProcess, until};
use tokio::time::timeout;
use tonic::transport::Channel;

use super::{Curl, prepare};
use crate::cluster::membership::kvctl;
use crate::etcd;

#[tokio::test(flavor = "multi_thread")]
async fn watches_lock_no_short_request_or_probe_out_of_any_port() {
    let limits = ["--max-connections=2", "--max-calls-per-connection=4"];
    let Some((mut cluster, [http])) = prepare(&limits) else { return };
    cluster.set_env(1, "QUORATE_MAX_HTTP_CONNECTIONS", "3");
    cluster.serve_etcd(etcd::KEYSPACE);
    cluster.start_all().await;
    kvctl(&cluster, &format!("keyspace create {} --etcd", etcd::KEYSPACE), 0);
    etcd::wait_serving(&etcd::connect(&cluster, 1)).await;
    let open = |curl: &Curl, path: &str, first: &str| {
        let mut watch = WatchedProcess::spawn(&mut curl.command(path));
        watch.line(&[first]);
        watch
    };

    let _watches = [(); 3].map(|()| open(&http, "/v1/watch?key=a", "event: progress"));
    http.get("/v1/watch?key=a").says(429, "raise --max-http-connections");
    http.get("/v1/kv").is(200);

    let url = format!("http://{}", cluster.etcd_endpoint(etcd::KEYSPACE, 1));
    let gateway = Curl { url, ..http.clone() };
    let watcher = gateway.with(&["-d", r#"{"create_request": {"key": "YQ=="}}"#]);
    let _watches = [(); 2].map(|()| open(&watcher, "/v3/watch", "created"));
    watcher.get("/v3/watch").says(503, "raise --max-connections");
    gateway.send("POST", "/v3/kv/put", r#"{"key": "YQ=="}"#).is(200);
    gateway.send("POST", "/v3/lease/keepalive", r#"{"ID": 1}"#).is(200);
    for port in [http.header("Host: balancer.example"), gateway] {
        until("the probe passes", TIMEOUT, || (port.get("/servingz").status == 200).then_some(()));
    }

    let watch = async |channel: &Channel| {
        let mut history = HistoryClient::new(channel.clone());
        timeout(TIMEOUT, history.watch(WatchRequest::default())).await.expect("it is answered")
    };
    let ([full, other, late], mut held) = ([(); 3].map(|()| cluster.channel(1)), Vec::new());
    for channel in [&full, &full, &full, &full, &other] {
        held.push(watch(channel).await.unwrap());
    }
    // As many may queue as run, so one of these is refused.
    let mut queued = FuturesUnordered::new();
    for _ in 0..5 {
        queued.push(watch(&full));
    }
    let refusals = [
        (queued.next().await.unwrap(), full.clone(), "max-calls-per-connection"),
        (watch(&late).await, late.clone(), "max-connections"),
    ];
    for (result, channel, setting) in refusals {
        let refused = failure(&result.unwrap_err());
        assert!(refused.config_key == setting && refused.message.ends_with(setting), "{refused:?}");
        let put =
            PutRequest { key: "b".into(), value: vec![7; 4_096].into(), ..Default::default() };
        timeout(TIMEOUT, KvClient::new(channel).put(put)).await.expect("it is sent").unwrap();
    }
    let status = kvctl(&cluster, "status", 0);
    assert!(status.contains("too many streams (--max-calls-per-connection)"), "{status}");
    assert!(status.contains("listener is full (--max-connections)"), "{status}");
    drop(held);
    queued.next().await.unwrap().unwrap();
}
