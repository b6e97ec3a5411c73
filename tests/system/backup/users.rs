//! Users and roles move to a new cluster through an export or a backup.

#![cfg(feature = "full")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use quorate_client::api::change_auth_request::Change;
use quorate_client::api::{ChangeGrantRequest, Grant, Reason, Right};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, ClusterOptions, until};

use super::backups::location;
use super::support::key_flags;
use crate::security::{anonymous, client_of, kvctl, owns, start_with, token};

async fn audited_cluster() -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions::of(1, 1, &[]));
    cluster.secure();
    let directory = cluster.directory().join("audit");
    cluster.set_env(1, "QUORATE_AUDIT_DIR", directory.display().to_string());
    cluster.start_all().await;
    cluster
}

fn audit_log_with(cluster: &Cluster, words: &str) -> String {
    let file = cluster.directory().join("audit/audit-00000000000000000001.jsonl");
    until(words, TIMEOUT, || fs::read_to_string(&file).ok().filter(|log| log.contains(words)))
}

#[track_caller]
fn says(cluster: &Cluster, user: &str, line: &str, code: i32, words: &str) {
    let output = kvctl(cluster, &cluster.certificates().of_user(user), line, "", code);
    assert!(output.contains(words), "kvctl {line}: {output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_accepts_the_credentials_of_a_lost_one() {
    let (mut old, new) = tokio::join!(audited_cluster(), audited_cluster());
    let mut grants = owns("a/");
    grants.extend([Right::Cluster, Right::Backup].map(Grant::of));
    old.add_user("ada", grants).await;
    old.enable_auth().await;
    for line in [
        "keyspace create other --shards 1",
        "keyspace create orders --shards 1",
        "-k orders grant ada write --all-keys",
        "user limit ada --requests 500",
        "user limit --default --in-flight 100",
        "user password ada",
    ] {
        kvctl(&old, &old.admin().expect("TLS"), line, "correct horse\n", 0);
    }
    let api_token = token(&old, "ada", "job", Duration::from_secs(3_600)).await;
    let login = old.client().login("ada", "correct horse").await.expect("a login").token;

    let file = old.directory().join("users.json");
    let [export, import] = ["export", "import"].map(|it| format!("auth {it} {}", file.display()));
    fs::write(&file, "earlier").expect("a file");
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).expect("a mode");
    says(&old, "ada", &export, 5, "lacks the permission security");
    assert_eq!(fs::read(&file).expect("the file"), b"earlier");
    says(&old, "root", &import, 2, "not a complete file of `kvctl auth export`");
    says(&old, "root", &export, 0, "users 2, roles 1, API tokens 1");
    says(&old, "ada", &import, 5, "lacks the permission security");
    assert_eq!(file.metadata().expect("the file").permissions().mode() & 0o777, 0o600);
    audit_log_with(&old, "export users and roles");
    let (text, exported) =
        (fs::read_to_string(&file).expect("text"), old.client().export_auth().await);
    old.kill_all();

    says(&new, "root", &export, 2, "the cluster has none");
    says(&new, "root", &format!("{import} --dry-run"), 0, "dry run: 4 added");
    assert_eq!(new.client().auth().await.expect("the state").users, []);
    says(&new, "root", &import, 0, "keyspace orders does not exist");
    says(&new, "root", "auth enable", 0, "auth is enabled");
    let saved = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let again = kvctl(&new, &new.admin().expect("TLS"), "auth import -", &saved, 0);
    assert!(again.contains("0 added, 0 replaced, 0 kept, 4 unchanged"), "{again}");
    assert_eq!(new.client().export_auth().await.expect("an export"), exported.expect("an export"));
    audit_log_with(&new, "import 2 users and 1 roles: users [ada, root], roles [ada]");

    // The two keyspaces swap their ids.
    for name in ["orders", "other"] {
        says(&new, "root", &format!("keyspace create {name} --shards 1"), 0, "created");
    }
    says(&new, "ada", "-k orders put key value", 0, "");
    says(&new, "ada", "-k other put key value", 5, "lacks the permission write");
    let client = new.client_with(Some(&anonymous(&new)));
    let identify = async |token: &str| {
        client.set_bearer_token(token).expect("a valid header");
        client.who_am_i().await.map(|it| it.principal).map_err(|error| error.reason())
    };
    client.login("ada", "correct horse").await.expect("the old password");
    assert_eq!(identify(&api_token).await, Ok("ada".to_owned()));
    assert_eq!(identify(&login).await, Err(Some(Reason::Unauthenticated)));

    // The file would take this role from ada.
    says(&new, "root", "user roles ada --add root", 0, "changed");
    says(&new, "ada", &import, 5, "differs in this cluster: user ada");
    says(&new, "ada", &format!("{import} --replace"), 5, "you would be locked out");
    says(&new, "ada", &format!("{import} --keep-existing -o json"), 0, r#""kept":["user ada"]"#);
    client_of(&new, "ada").auth().await.expect("ada still has the role");
    says(&new, "root", &format!("{import} --replace --without-tokens"), 0, "replaced: user ada");
    says(&new, "ada", "users", 5, "lacks the permission security");
    assert_eq!(identify(&api_token).await, Err(Some(Reason::Unauthenticated)));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_largest_state_fits_beside_the_user_who_imports_it() {
    let (old, new) = tokio::join!(audited_cluster(), start_with(ClusterOptions::of(3, 1, &[])));
    old.add_user("ada", vec![Grant::of(Right::Write)]).await;
    let (client, mut number) = (old.client(), 0_u32);
    // Revocations may grow the state beyond the limit for grants.
    for length in [4_000, 100, 0] {
        let error = loop {
            number += 1;
            let key = [&number.to_be_bytes()[..], &vec![0xfe; length]].concat();
            let grants = vec![Grant::of_key(Right::Write, &key)];
            let request = ChangeGrantRequest {
                role: "ada".into(),
                grants,
                revoke: true,
                ..Default::default()
            };
            if let Err(error) = client.change_grant(request).await {
                break error;
            }
        };
        assert!(error.to_string().contains("the limit is 1114112"), "{error}");
    }
    let file = old.directory().join("users.json");
    says(&old, "root", &format!("auth export {}", file.display()), 0, "wrote");
    new.enable_auth().await;
    says(&new, "root", &format!("--timeout 30s auth import {}", file.display()), 0, "2 added");
    let roles = async |cluster: &Cluster| cluster.client().auth().await.expect("the state").roles;
    assert!(roles(&old).await == roles(&new).await);

    // Only imports may be this large.
    let error = new.client().change_auth(Change::AddRole("r".repeat(65 << 10))).await;
    assert_eq!(error.expect_err("a large request").reason(), Some(Reason::TooLarge));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_restores_users_and_an_import_prunes_the_others() {
    let (old, new) = tokio::join!(audited_cluster(), audited_cluster());
    old.add_user("ada", vec![Grant::of(Right::Backup)]).await;
    new.add_user("leaver", [Right::Cluster, Right::Write].map(Grant::of).into()).await;
    tokio::join!(old.enable_auth(), new.enable_auth());
    let (at, [recipient, identity]) = (location(&old), key_flags(&old, "key"));
    let create = format!("backup create {at} {recipient} --incremental");
    let restore = format!("backup restore {at} {identity} --users");
    says(&old, "ada", &create, 0, "left out: users and roles");
    says(&new, "root", &restore, 2, "created without --users");
    says(&old, "ada", &format!("{create} --users"), 5, "lacks the permission security");
    kvctl(&old, &old.admin().expect("TLS"), "user password ada", "correct horse\n", 0);
    says(&old, "root", &format!("{create} --users"), 0, "incremental");

    says(&new, "leaver", &restore, 5, "lacks the permission security");
    says(&new, "root", &format!("{restore} --dry-run"), 0, "2 new");
    says(&new, "root", &restore, 0, "2 new");
    let client = new.client_with(Some(&anonymous(&new)));
    client.login("ada", "correct horse").await.expect("the old password");
    says(&new, "root", "user roles ada --add leaver", 0, "changed");
    says(&new, "root", &format!("{restore} --only-users"), 0, "kept user ada, which differs");
    says(&old, "root", &create, 0, "unlike the previous backup");
    says(&new, "root", &restore, 2, "use --only-users --chain");

    let file = old.directory().join("users.json");
    says(&old, "root", &format!("auth export {}", file.display()), 0, "wrote");
    let import = |flags| format!("auth import {} {flags}", file.display());
    says(&new, "root", "user roles leaver --add root", 0, "changed");
    says(&new, "root", "user limit --default --in-flight 100", 0, "");
    says(&new, "leaver", &import("--replace --prune"), 5, "you would be locked out");
    says(&new, "root", &import("--replace --prune --dry-run"), 0, "3 removed");
    says(&new, "root", &import("--keep-existing"), 0, "not in the file: user leaver");
    // The role stays while ada has it.
    says(&new, "root", &import("--keep-existing --prune"), 0, "2 removed");
    says(&new, "leaver", "put key value", 5, "");
    says(&new, "root", &import("--replace --prune"), 0, "removed: role leaver");
    assert_eq!(
        new.client().export_auth().await.unwrap(),
        old.client().export_auth().await.unwrap()
    );
    audit_log_with(&new, "replace, remove all others");
}
