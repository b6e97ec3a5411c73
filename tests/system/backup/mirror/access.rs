//! Two clusters with different certificate authorities and users.

#![cfg(feature = "full")]

use std::time::Duration;

use quorate_client::TlsFiles;
use quorate_client::api::{Grant, Right};
use quorate_tests::cluster::Certificates;
use quorate_tests::{ClusterOptions, Exit, WatchedProcess};

use super::{accepts, assert_has, caught_up, fenced, from};
use crate::backup::support::{assert_same, command, fill, kvctl_fails};
use crate::security::{anonymous, client_of, owns, start_with, token};

#[tokio::test(flavor = "multi_thread")]
async fn each_side_gets_only_its_own_credentials() {
    let start = || start_with(ClusterOptions::of(1, 1, &[]));
    let (source, standby) = tokio::join!(start(), start());
    tokio::join!(source.enable_auth(), standby.enable_auth());
    source.add_user("reader", vec![Grant::of(Right::Backup)]).await;
    let rights = [Right::Backup, Right::Cluster, Right::Write].map(Grant::of);
    standby.add_user("writer", rights.into()).await;
    fill(&source.client(), "key", 5).await;
    let hour = Duration::from_secs(3600);
    let with = |arguments, files: &TlsFiles| {
        let flags =
            Certificates::flags(files).into_iter().map(|it| it.replacen("--", " --from-", 1));
        from(&source, arguments) + &String::from_iter(flags)
    };

    // A token overrides a certificate, so either cluster would reject the other's.
    let writer = token(&standby, "writer", "mirror", hour).await;
    let as_writer = |arguments: String| {
        let mut kvctl = command(&standby.endpoints(), &arguments);
        kvctl.args(Certificates::flags(&anonymous(&standby))).env("KVCTL_BEARER_TOKEN", &writer);
        WatchedProcess::spawn(&mut kvctl)
    };
    let mut mirror = as_writer(with("run", &source.certificates().of_user("reader")));
    mirror.line(&["following"]);

    let file = source.directory().join("token");
    std::fs::write(&file, token(&source, "reader", "mirror", hour).await).unwrap();
    let switchover = with("switchover", &anonymous(&source));
    assert_has(&kvctl_fails(&standby, &switchover, 5), "(--from-cert, --from-key)");
    let as_reader = format!("{switchover} --from-bearer-file {}", file.display());
    let refusal = kvctl_fails(&standby, &as_reader, 5);
    for part in ["source: ", "reader", "changed the mode of neither side"] {
        assert_has(&refusal, part);
    }
    assert!(accepts(&source.client(), "later").await);
    caught_up(&source, &standby, "default").await;

    for (cluster, user) in [(&source, "ann"), (&standby, "ann"), (&standby, "bob")] {
        cluster.add_user(user, owns(user)).await;
    }
    let lease = client_of(&source, "ann").grant_lease(hour).await.unwrap().id;
    let mut switchover = as_writer(with("switchover", &source.admin().unwrap()));
    assert_eq!(switchover.wait_exit(), Exit::Code(0));
    fenced(mirror);
    for (user, renewed) in [("ann", 1), ("bob", 0)] {
        let response = client_of(&standby, user).renew_leases([lease]).await.unwrap();
        assert_eq!(response.renewed.len(), renewed, "{user}");
    }
    assert_same(&source.client(), &standby.client()).await;
}
