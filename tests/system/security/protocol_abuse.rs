//! A node keeps serving while clients abuse TLS and HTTP/2.

#![cfg(feature = "full")]

use std::time::Duration;

use bytes::Bytes;
use quorate_tests::needs::{Need, met};
use quorate_tests::python::python;
use quorate_tests::raw::RawCodec;
use quorate_tests::{Cluster, ClusterOptions};
use tonic::Request;
use tonic::client::Grpc;

use super::start_with;

#[tokio::test(flavor = "multi_thread")]
async fn strangers_that_watch_the_health_keep_no_client_out() {
    let cluster = start_with(ClusterOptions::of(1, 1, &["--max-connections=8"])).await;
    let mut watches = Vec::new();
    for _ in 0..16 {
        let mut grpc = Grpc::new(Cluster::channel_to(&cluster.endpoint(1), None));
        grpc.ready().await.expect("a connection");
        let path = "/grpc.health.v1.Health/Watch".parse().expect("a path");
        let watch = grpc.server_streaming(Request::new(Bytes::new()), path, RawCodec).await;
        watches.push((grpc, watch.expect("everyone may")));
    }
    let admin = cluster.client_with(cluster.admin().as_ref());
    admin.put("k", "v").await.expect("it gets a place");
}

#[tokio::test(flavor = "multi_thread")]
async fn floods_bombs_and_silence_cost_a_node_little() {
    if !met("floods_bombs_and_silence_cost_a_node_little", Need::PythonH2) {
        return;
    }
    let arguments = ["--memory=128MiB", "--reflection=false", "--log-format=text"];
    let cluster = start_with(ClusterOptions::of(1, 1, &arguments)).await;
    let (client, admin) = (cluster.client(), cluster.admin().expect("TLS"));
    client.put("a-secret-key", "v").await.expect("a put");
    let honest = tokio::spawn(async move {
        loop {
            client
                .get("a-secret-key")
                .timeout(Duration::from_secs(10))
                .await
                .expect("it is served");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    let mut abuse = python(&cluster, "abuse.py");
    abuse.args(["--pid", &cluster.pid(1).to_string(), "--metrics", &cluster.metrics_address(1)]);
    abuse.args(quorate_tests::cluster::Certificates::flags(&admin));
    let output = tokio::task::block_in_place(|| abuse.output()).expect("python3 starts");
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    println!("{said}");
    assert!(output.status.success() && !honest.is_finished(), "{said}");
    honest.abort();
    assert!(!cluster.has_exited(1) && !cluster.log(1).contains("panic"), "{}", cluster.log(1));
}
