//! Gaps in backups and mirrors: those that are avoided, and how the others are named.

#![cfg(feature = "full")]

use quorate_client::Client;
use quorate_proto::v1::{
    BackupGap, HoldRequest, MirrorOmission, MirrorOmissions, Reason, RecordMirrorRequest,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::disks::SmallDisk;
use quorate_tests::needs::{Need, met};
use quorate_tests::{Cluster, ClusterOptions, until, until_async};

use super::backups::{assert_mentions, definition, location};
use super::support::{kvctl, kvctl_fails, kvctl_json, small_cluster, spawn, two_clusters};

/// Waits until status and the metric show exactly these kinds of gaps and keyspaces.
#[track_caller]
fn expect_gaps(cluster: &Cluster, gaps: &[(&str, &str)]) {
    until(&format!("the gaps are {gaps:?}"), TIMEOUT, || {
        let (_, page) = cluster.page(1, "/metrics");
        let has = |(kind, name): &(_, _)| page.contains(&format!("={name:?},kind={kind:?}}} 1"));
        let count = page.matches("quorate_protection_gap{").count();
        (count == gaps.len() && gaps.iter().all(has)).then_some(())
    });
    let status = kvctl_json(cluster, "status")["problems"].to_string();
    assert_eq!(status.matches(": keyspace ").count(), gaps.len(), "{status}");
    for (kind, name) in gaps {
        assert_mentions(&status, &format!("{}: keyspace {name} ", kind.to_uppercase()));
    }
}

/// Adds about `mib` to the change history. No write may be refused.
async fn churn(client: &Client, mib: u64) {
    let value = Vec::from_iter((0..32 << 10).flat_map(|_| rand::random::<u64>().to_le_bytes()));
    for _ in 0..mib * 4 {
        client.put("churn", value.clone()).timeout(TIMEOUT).await.expect("a put");
    }
}

async fn wait_compacted(client: &Client, time: u64) {
    let read = || async { client.get("k").at(time).await.err() };
    assert_eq!(until_async("a trim", TIMEOUT, read).await.reason(), Some(Reason::Compacted));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hold_exceeds_the_default_limit_but_not_an_explicit_one() {
    let cluster = Cluster::start(ClusterOptions::of(1, 1, &["--default-retention=1h"])).await;
    let (client, at) = (cluster.client(), location(&cluster));
    client.cut().await.unwrap();
    let unheld = client.put("k", "old").await.unwrap().log_time;
    client.put("k", "newer").await.unwrap();
    kvctl(&cluster, &format!("backup create {at}"));
    let held = client.put("k", "precious").await.unwrap().log_time;
    client.delete("k").await.unwrap();
    churn(&client, 68).await;
    wait_compacted(&client, unheld).await;
    assert_eq!(client.get("k").at(held).await.unwrap().value, "precious");
    expect_gaps(&cluster, &[]);

    kvctl(&cluster, "keyspace alter default --retention-bytes 64MiB");
    expect_gaps(&cluster, &[("hold_overrun", "default")]);
    let backup = kvctl_json(&cluster, &format!("backup create {at} --incremental"));
    assert_eq!(backup["kind"], "full");
    assert_mentions(&backup["omitted"], "times of keyspace default (the gap from 20");
    expect_gaps(&cluster, &[("backup_gap", "default")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hold_gives_way_before_the_disks_of_a_majority_are_full() {
    if !met("a_hold_gives_way", Need::LoopMount) {
        return;
    }
    for leader in [1, 3] {
        let disks = [(); 2].map(|()| SmallDisk::new(620 << 20));
        let mut cluster = Cluster::prepare(ClusterOptions::of(3, 1, &[]));
        (1..).zip(&disks).for_each(|(id, disk)| cluster.set_data_dir(id, disk.path().to_owned()));
        cluster.start_all().await;
        kvctl(&cluster, &format!("transfer 1 {leader}"));
        kvctl(&cluster, &format!("backup create {}", location(&cluster)));
        // It writes on for a while after the hold has given way.
        let mut rounds = 3;
        while rounds > 0 {
            rounds -= u32::from(definition(&cluster, "default").await.holds[0].overrun);
            churn(&cluster.client(), 10).await;
            let seen = cluster.status(1).await.unwrap().disk.unwrap();
            assert!(!seen.writes_refused, "{seen:?}");
        }
        expect_gaps(&cluster, &[("hold_overrun", "default")]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_keyspace_has_its_gap_alone() {
    let cluster = small_cluster().await;
    let (cache, at) = (cluster.client().keyspace("cache"), location(&cluster));
    let create = format!("backup create {at} --incremental");
    kvctl(&cluster, &create);
    kvctl(&cluster, "keyspace create cache --shards 1 --retention-bytes 1MiB");
    expect_gaps(&cluster, &[("not_backed_up", "cache")]);
    kvctl(&cluster, &create);
    expect_gaps(&cluster, &[]);

    let before = cluster.client().put("account", "70").await.unwrap().log_time;
    kvctl(&cluster, "del account");
    cache.put("k", "v").await.unwrap();
    churn(&cache, 2).await;
    expect_gaps(&cluster, &[("hold_overrun", "cache")]);
    assert_mentions(kvctl_fails(&cluster, &create, 0), "left out: times of keyspace cache");
    kvctl(&cluster, &create);
    expect_gaps(&cluster, &[("backup_gap", "cache")]);
    assert_mentions(kvctl_fails(&cluster, &format!("backup list {at}"), 0), "cache: the gap");

    kvctl(&cluster, &format!("backup verify {at}"));
    kvctl(&cluster, &format!("backup restore {at} --at {before} -k default --as rescued"));
    assert_eq!(kvctl(&cluster, "-k rescued get account"), "70");
    let restore = format!("backup restore {at} -k cache --as copy");
    assert_mentions(kvctl_fails(&cluster, &format!("{restore} --at {before}"), 2), "covered times");
    kvctl(&cluster, &restore);
    assert_eq!(kvctl(&cluster, "-k copy get k"), "v");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_chain_is_a_gap_but_neither_a_revert_nor_a_full_backup_is() {
    let cluster = small_cluster().await;
    let (client, at) = (cluster.client(), location(&cluster));
    kvctl(&cluster, "keyspace alter default --retention 1h --retention-bytes 1MiB");
    let before = client.put("k", "old").await.unwrap().log_time;
    kvctl(&cluster, "del k");
    kvctl(&cluster, &format!("revert k --to {before}"));
    churn(&client, 2).await;
    assert!(!kvctl(&cluster, "status").contains("keyspace"));

    let create = format!("backup create {at}");
    kvctl(&cluster, &create);
    assert_mentions(kvctl_fails(&cluster, &create, 0), "does not cover the times since");
    expect_gaps(&cluster, &[]);
    std::fs::remove_dir_all(&at).unwrap();
    kvctl(&cluster, &format!("{create} --incremental"));
    expect_gaps(&cluster, &[("backup_gap", "default")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_chains_of_both_sides_continue_through_a_switchover() {
    let (a, b) = two_clusters().await;
    let back_up = |it| kvctl_json(it, &format!("backup create {} --incremental", location(it)));
    back_up(&a);
    let mut mirror = spawn(&b, &format!("mirror run --from {}", a.endpoints()));
    mirror.line(&["following"]);
    back_up(&b);
    let in_a = a.client().put("k", "in a").await.unwrap().log_time;
    kvctl(&a, "put k later");
    kvctl(&b, &format!("mirror switchover --from {}", a.endpoints()));
    let in_b = b.client().put("k", "in b").await.unwrap().log_time;
    kvctl(&b, "del k");
    for (cluster, time, value) in [(&a, in_a, "in a"), (&b, in_b, "in b")] {
        assert_eq!(back_up(cluster)["keys"], 0);
        expect_gaps(cluster, &[]);
        kvctl(cluster, &format!("backup restore {} --at {time} --as then", location(cluster)));
        assert_eq!(kvctl(cluster, "-k then get k"), value);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn both_sides_name_what_a_mirror_leaves_out() {
    let (mut source, standby) = two_clusters().await;
    kvctl(&source, "node label 1 region=east");
    kvctl(&source, "keyspace create votes --shards 1 --type counter");
    let mut mirror = spawn(&standby, &format!("mirror run --from {}", source.endpoints()));
    mirror.line(&["following"]);
    assert_mentions(&kvctl_json(&standby, "mirror status")["omitted"], "votes (it is a CRDT");
    kvctl(&source, "keyspace drop votes --yes");
    kvctl(&source, "keyspace create payments --shards 1 --place region=east --replicas 1");
    for cluster in [&source, &standby] {
        expect_gaps(cluster, &[("not_mirrored", "payments")]);
    }

    let keyspace = Some(definition(&standby, "default").await.version());
    let omitted = vec![MirrorOmission { keyspace: "a".into(), reason: "x".repeat(257) }];
    let omissions = vec![MirrorOmissions { keyspace, omitted }];
    let request = RecordMirrorRequest { omissions, ..Default::default() };
    assert_mentions(standby.client().record_mirror(request).await.unwrap_err(), "256 bytes");

    source.kill_all();
    drop(mirror);
    for command in ["mirror status", "mirror promote", "mirror promote"] {
        assert_mentions(kvctl_fails(&standby, command, 0), "not mirrored: payments (");
    }
    expect_gaps(&standby, &[]);
}

/// An older replica would drop the new fields of the map and of trims, and so diverge.
#[tokio::test(flavor = "multi_thread")]
async fn gaps_demands_and_larger_holds_wait_for_cluster_version_6() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(1, 1, &[]));
    cluster.start_node_with(1, &["--feature-level", "5"]);
    cluster.wait_ready().await;
    let client = cluster.client();
    kvctl(&cluster, &format!("backup create {}", location(&cluster)));
    let time = client.put("k", "held").await.unwrap().log_time;
    let gap = Some(BackupGap { after: time - 1, until: time });
    let (name, keyspaces) = ("h".into(), vec!["default".into()]);
    client.hold(HoldRequest { name, keyspaces, time, gap, ..Default::default() }).await.unwrap();
    client.cut().await.unwrap();
    churn(&client, 68).await;
    wait_compacted(&client, time).await;

    // At version 6, this would be refused, because the keyspace is no standby.
    let keyspace = Some(definition(&cluster, "default").await.version());
    let omitted = vec![MirrorOmission { keyspace: "a".into(), reason: "b".into() }];
    let omissions = vec![MirrorOmissions { keyspace, omitted }];
    client.record_mirror(RecordMirrorRequest { omissions, ..Default::default() }).await.unwrap();

    let stored = definition(&cluster, "default").await;
    assert_eq!((stored.backup_gap, stored.recording_demand), (None, 0));
    let checks = Vec::from_iter(stored.holds.iter().map(|it| (it.checked_from_ms, it.overrun)));
    assert_eq!(checks, [(0, false); 2]);
}
