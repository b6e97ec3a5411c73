//! Stored positions after all data directories have returned to a copy.

use bytes::Bytes;
use quorate_client::Client;
use quorate_client::api::{
    ImportRequest, ReadLevel, Reason, RecordMirrorRequest, ScanRequest, SetModeRequest,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::failure;
use quorate_tests::{Cluster, ClusterOptions, Exit, files, until_async};

use super::backups::{assert_mentions, location};
use super::support::{
    assert_same, contents, fill, kvctl, kvctl_fails, kvctl_json, small_cluster, spawn, two_clusters,
};

/// Stops all nodes, copies their directories and starts them again.
async fn copy(cluster: &mut Cluster) {
    cluster.kill_all();
    for id in cluster.ids() {
        files::copy(&cluster.node(id).data, &cluster.directory().join(format!("copy{id}")));
    }
    cluster.start_all().await;
}

async fn roll_back(cluster: &mut Cluster) {
    cluster.kill_all();
    for id in cluster.ids() {
        cluster.wipe(id);
        files::copy(&cluster.directory().join(format!("copy{id}")), &cluster.node(id).data);
    }
    cluster.start_all().await;
}

/// Takes a position of each kind, and returns a function that continues from them.
async fn positions(
    cluster: &Cluster,
    name: &str,
) -> impl AsyncFn(&Cluster) -> [Option<Reason>; 6] + use<> {
    // This returns once all nodes have the map.
    kvctl(cluster, &format!("keyspace create {name} --shards 1"));
    let client = cluster.client();
    fill(&client, name, 2).await;
    client.put("price", name.to_owned()).await.expect("a put");
    let cut = client.cut().await.expect("a cut");
    let resume_token = client.watch().await.expect("a watch").resume_token().clone();
    let request = ScanRequest { page_size: 1, ..Default::default() };
    let mut responses = cluster.kv(1).scan(request.clone()).await.expect("a scan").into_inner();
    let mut page_token = Bytes::new();
    while let Some(response) = responses.message().await.expect("a page") {
        page_token = response.next_page_token;
    }
    let next_page = ScanRequest { page_token, ..request };
    async move |cluster: &Cluster| {
        // A later response must not make the session valid again.
        client.put("price", "later").await.expect("a put");
        let (time, mark) = (cut.time, cut.history_mark);
        let reason = |error: quorate_client::Error| error.reason().unwrap_or_default();
        [
            cluster.kv(1).scan(next_page.clone()).await.err().map(|it| failure(&it).reason()),
            client.get("price").level(ReadLevel::Session).await.err().map(reason),
            client.watch().resume(resume_token.clone()).await.err().map(reason),
            client.watch().after(time).history_mark(mark).await.err().map(reason),
            client.get("price").at(time).history_mark(mark).await.err().map(reason),
            client.scan().at(time).history_mark(mark).collect().await.err().map(reason),
        ]
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn only_the_positions_after_the_copy_are_refused() {
    let mut cluster = Cluster::start(ClusterOptions::of(3, 1, &[])).await;
    kvctl(&cluster, "keyspace alter default --retention 1h");
    let kept = positions(&cluster, "kept").await;
    copy(&mut cluster).await;
    let lost = positions(&cluster, "lost").await;
    assert_eq!(lost(&cluster).await, [None; 6]);
    let (client, cut) = (cluster.client(), kvctl_json(&cluster, "cut"));
    client.map().await.unwrap();

    roll_back(&mut cluster).await;
    kvctl(&cluster, "keyspace alter default --retention 2h");
    fill(&cluster.client(), "past the lost indexes", 100).await;
    let mut refused = [Some(Reason::TokenForeign); 6];
    refused[0] = Some(Reason::BadPageToken);
    assert_eq!(lost(&cluster).await, refused);
    assert_eq!(kept(&cluster).await, [None; 6]);
    assert!(client.map().await.unwrap().keyspace_named("lost").is_none());
    let [time, mark] = ["time", "history_mark"].map(|field| cut[field].as_str().unwrap());
    // An unknown outcome would make a mirror or restore repeat these for ever.
    let history_mark = mark.parse().unwrap();
    for error in [
        client.import(ImportRequest { history_mark, ..Default::default() }).await.err(),
        client.set_mode(SetModeRequest { history_mark, ..Default::default() }).await.err(),
        client
            .record_mirror(RecordMirrorRequest { history_mark, ..Default::default() })
            .await
            .err(),
    ] {
        assert_eq!(error.unwrap().reason(), Some(Reason::TokenForeign));
    }
    for command in
        ["get a --at", "get a b --at", "scan --at", "dump --at", "watch --until now --after"]
    {
        let command = format!("{command} {time} --history-mark {mark}");
        assert_mentions(kvctl_fails(&cluster, &command, 5), "rollback");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_chain_continues_after_a_restart_but_not_after_a_rollback() {
    let mut cluster = small_cluster().await;
    let at = location(&cluster);
    let back_up = |cluster: &Cluster| {
        kvctl_json(cluster, &format!("backup create {at} --incremental"))["kind"].clone()
    };
    kvctl(&cluster, "put price 10");
    back_up(&cluster);
    copy(&mut cluster).await;
    kvctl(&cluster, "put price 99");
    assert_eq!(back_up(&cluster), "incremental");
    roll_back(&mut cluster).await;
    fill(&cluster.client(), "past the lost revisions", 100).await;
    assert_eq!([back_up(&cluster), back_up(&cluster)], ["full", "incremental"]);
    kvctl(&cluster, &format!("backup restore {at} --as copy"));
    assert_same(&cluster.client(), &cluster.client().keyspace("copy")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_causal_session_notices_a_lost_seal() {
    let mut cluster = small_cluster().await;
    kvctl(&cluster, "keyspace create votes --type counter --shards 1");
    kvctl(&cluster, "-k votes incr a");
    copy(&mut cluster).await;
    let session = format!("-k votes --session-token-file {}", location(&cluster));
    kvctl(&cluster, &format!("{session} seal a"));
    kvctl(&cluster, &format!("{session} get a"));
    roll_back(&mut cluster).await;
    for key in ["b", "c", "d"] {
        kvctl(&cluster, &format!("-k votes seal {key}"));
    }
    assert_mentions(kvctl_fails(&cluster, &format!("{session} get a"), 5), "rollback");
}

/// Waits until the standby has the source's keys, and a checkpoint that covers them.
pub async fn until_mirrored(source: &Client, standby: &Client) {
    let time = source.put("marker", "").await.expect("a put").log_time;
    until_async("the standby catches up", TIMEOUT, || async {
        let checkpoint = standby.list_mirrors().await.ok()?.checkpoints.pop()?;
        (checkpoint.source_time >= time).then_some(())
    })
    .await;
    assert_eq!(contents(source).await, contents(standby).await);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_mirror_repairs_a_rollback_of_the_standby_and_stops_at_one_of_the_source() {
    let (mut source, mut standby) = two_clusters().await;
    let run = format!("mirror run --from {}", source.endpoints());
    let mut mirror = spawn(&standby, &run);
    until_mirrored(&source.client(), &standby.client()).await;
    tokio::join!(copy(&mut source), copy(&mut standby));
    kvctl(&source, "put price 99");
    until_mirrored(&source.client(), &standby.client()).await;
    roll_back(&mut standby).await;
    until_mirrored(&source.client(), &standby.client()).await;

    roll_back(&mut source).await;
    mirror.line(&["was rolled back"]);
    assert_eq!(mirror.wait_exit(), Exit::Code(5));
    let switchover = run.replace("run", "switchover");
    assert_mentions(kvctl_fails(&standby, &switchover, 5), "was rolled back");
    let refusal = kvctl_fails(&standby, &run, 5);
    assert_eq!(kvctl(&standby, "get price"), "99");
    let consent = refusal.split_whitespace().find(|word| word.starts_with("--replace=")).unwrap();
    let _mirror = spawn(&standby, &format!("{run} {consent}"));
    until_mirrored(&source.client(), &standby.client()).await;
}
