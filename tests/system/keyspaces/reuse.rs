//! A keyspace accepts nothing that a dropped one of its name has issued.

#![cfg(feature = "full")]

use quorate_proto::v1::{OpenSessionRequest, PutRequest, WriteSession};

use crate::cluster::membership::{kvctl, says, start};

#[tokio::test(flavor = "multi_thread")]
async fn fences_leases_sessions_and_watch_positions_end_with_their_keyspace() {
    let cluster = start(1, 1, &[]).await;
    let run = |command: &str, code| kvctl(&cluster, &format!("-k a {command}"), code);
    let number = |command| run(command, 0).trim().parse::<u64>().unwrap();
    let create = "keyspace create a --shards 1 --retention 1m";
    let lock = "lock job -- printenv QUORATE_FENCE";
    kvctl(&cluster, create, 0);
    let (lease, fence) = (number("lease grant 1h"), number(lock));
    let position = cluster.directory().join("position");
    let watch = format!("watch job --until now --resume-file {}", position.display());
    run(&watch, 0);
    let open = OpenSessionRequest { keyspace: "a".into(), ..Default::default() };
    let id = cluster.kv(1).open_session(open).await.unwrap().into_inner().session_id;
    let session = Some(WriteSession { id, sequence: 1, answered_below: 1, ..Default::default() });
    let put = PutRequest { keyspace: "a".into(), key: "k".into(), session, ..Default::default() };
    let revision = cluster.kv(1).put(put.clone()).await.unwrap().into_inner().revision;

    kvctl(&cluster, "keyspace drop a --yes", 0);
    kvctl(&cluster, create, 0);
    assert!(number(lock) > fence.max(revision));
    run(&format!("put k v --lease {lease}"), 5);
    assert!(run(&watch, 2).contains("keyspace"));
    assert!(cluster.kv(1).put(put).await.unwrap_err().message().contains("session"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cut_of_a_dropped_keyspace_does_not_read_as_empty() {
    let cluster = start(3, 1, &[]).await;
    for (name, kind) in
        [("a", "--etcd"), ("b", "--shards 1"), ("c", "--partition list --list eu=de,fr")]
    {
        let create = format!("keyspace create {name} {kind} --retention 1m");
        kvctl(&cluster, &create, 0);
        kvctl(&cluster, &format!("-k {name} put de/1 old"), 0);
        let cut = kvctl(&cluster, &format!("-k {name} cut"), 0);
        let read = format!("-k {name} scan de/ --at {}", cut.trim());
        says(&cluster, &read, 0, "old");
        kvctl(&cluster, &format!("keyspace drop {name} --yes"), 0);
        kvctl(&cluster, &create, 0);
        says(&cluster, &read, 5, "history");
    }
}
