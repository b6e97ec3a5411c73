//! Replacing the cluster secret by rolling restarts.

#![cfg(feature = "full")]

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use quorate_client::api::{IncrementRequest, OpenSessionRequest, WriteSession};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, until_async};

use super::start;
use crate::ops::probes::probe_says;

/// Returns the first write of a new session.
async fn increment(cluster: &Cluster) -> IncrementRequest {
    let open = || async { cluster.kv(1).open_session(OpenSessionRequest::default()).await.ok() };
    let id = until_async("a session", TIMEOUT, open).await.into_inner().session_id;
    let session = Some(WriteSession { id, sequence: 1, answered_below: 1, ..Default::default() });
    IncrementRequest { key: "n".into(), delta: 1, session, ..Default::default() }
}

/// Restarts each node, and then repeats a write through all of them.
async fn roll(cluster: &mut Cluster, flags: &[&str], write: &IncrementRequest, number: i64) {
    for id in cluster.ids() {
        cluster.stop(id);
        cluster.start_node_with(id, flags);
        probe_says(cluster, id, "--caught-up", 0, "caught up");
        for through in cluster.ids() {
            let send = || async { cluster.kv(through).increment(write.clone()).await.ok() };
            assert_eq!(until_async("the write", TIMEOUT, send).await.get_ref().number, number);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_and_sessions_work_at_every_step() {
    let mut cluster = start(&[]).await;
    cluster.enable_auth().await;
    let files = [cluster.secret_file(), cluster.directory().join("new.secret")];
    let [old, new] = files.each_ref().map(|file| file.to_str().expect("UTF-8"));
    fs::write(new, "k3JvQ9x1LmZ0pTa7Ye5Rb2Nw8Hc4Ud6S").expect("a file");
    fs::set_permissions(new, Permissions::from_mode(0o440)).expect("a mode");

    let first = increment(&cluster).await;
    roll(&mut cluster, &["--accept-secret-file", new], &first, 1).await;
    roll(&mut cluster, &["--secret-file", new, "--accept-secret-file", old], &first, 1).await;
    let second = increment(&cluster).await;
    roll(&mut cluster, &["--secret-file", new], &second, 2).await;
    let refused = cluster.kv(1).increment(first).await.expect_err("the old secret is void");
    assert!(refused.message().contains("session"), "{refused:?}");
}
