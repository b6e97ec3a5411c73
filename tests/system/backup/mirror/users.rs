//! A mirror of users and roles.

#![cfg(feature = "full")]

use quorate_client::api::{Grant, Right};
use quorate_tests::cluster::Certificates;
use quorate_tests::{ClusterOptions, WatchedProcess};

use super::{assert_has, caught_up, fenced, from};
use crate::backup::support::{command, kvctl, kvctl_fails};
use crate::security::{client_of, owns, start_with};

#[tokio::test(flavor = "multi_thread")]
async fn users_follow_the_source_until_the_standby_is_active() {
    let start = || start_with(ClusterOptions::of(1, 1, &[]));
    let (source, standby) = tokio::join!(start(), start());
    tokio::join!(source.enable_auth(), standby.enable_auth());
    source.add_user("reader", vec![Grant::of(Right::Backup)]).await;
    source.add_user("ada", owns("a/")).await;
    let rights = [Right::Backup, Right::Cluster, Right::Write, Right::Security];
    standby.add_user("writer", rights.map(Grant::of).into()).await;
    let with = |arguments, user| {
        let flags = Certificates::flags(&source.certificates().of_user(user));
        let flags = flags.into_iter().map(|it| it.replacen("--", " --from-", 1));
        from(&source, arguments) + " --users" + &String::from_iter(flags)
    };
    assert_has(&kvctl_fails(&standby, &with("run", "reader"), 5), "permission security");

    kvctl(&source, "user roles reader --add root");
    let mut run = command(&standby.endpoints(), &with("run", "reader"));
    run.args(Certificates::flags(&standby.certificates().of_user("writer")));
    let mut mirror = WatchedProcess::spawn(&mut run);
    mirror.line(&["kept user writer"]);
    mirror.line(&["added user ada"]);
    caught_up(&source, &standby, "default").await;
    client_of(&standby, "ada").get("a/1").await.expect("the grant applies");
    kvctl(&source, "user remove ada");
    mirror.line(&["removed user ada"]);
    client_of(&standby, "ada").get("a/1").await.expect_err("the user is gone");

    kvctl(&source, "user roles reader --remove root");
    mirror.line(&["users and roles are not being mirrored"]);
    caught_up(&source, &standby, "default").await;
    // The switchover runs as another user, and would otherwise remove this one.
    kvctl(&source, "user add writer --role root");
    kvctl(&standby, &with("switchover", "root"));
    fenced(mirror);
    let users = source.client().export_auth().await.unwrap();
    assert_eq!(standby.client().export_auth().await.unwrap(), users);

    kvctl(&source, "user add late");
    kvctl_fails(&standby, &with("run", "root"), 5);
    assert_eq!(standby.client().export_auth().await.unwrap(), users);
}
