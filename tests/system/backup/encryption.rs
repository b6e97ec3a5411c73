//! Encrypted and compressed backups, and a job that has only the public key.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use super::backups::{assert_mentions, definition, location};
use super::support::{assert_same, key_flags, kvctl, kvctl_fails, kvctl_json, two_clusters};

/// Returns the content of all files below a directory.
fn stored(path: &Path) -> Vec<u8> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|it| stored(&it.expect("an entry").path())).collect(),
        Err(_) => fs::read(path).expect("a file"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_private_key_reveals_keys_values_and_users() {
    let (old, new) = two_clusters().await;
    let (at, [recipient, identity]) = (location(&old), key_flags(&old, "key"));
    assert_eq!(old.directory().join("key").metadata().unwrap().permissions().mode() & 0o77, 0);
    for line in [
        &format!("put hidden-key {}", "hidden-value".repeat(1000)),
        "keyspace create ranged --partition range --split-at hidden-bound",
        "keyspace create listed --partition list --list eu=hidden-prefix",
        "keyspace create carts --type set --shards 1",
        "-k carts add ada hidden-member",
        "user add hidden-user",
    ] {
        kvctl(&old, line);
    }
    let create = |flags: &str| kvctl_json(&old, &format!("backup create {flags} --users"));
    let plain = create(&format!("{at}.plain"))["bytes"].as_u64().unwrap();
    assert!(create(&format!("{at}.small --compress"))["bytes"].as_u64().unwrap() < plain / 10);
    create(&format!("{at} {recipient}"));
    kvctl(&old, "-k listed put hidden-prefix/1 later");
    assert_eq!(create(&format!("{at} {recipient} --incremental"))["kind"], "incremental");
    for flag in ["", "--incremental", "--follow"] {
        let refusal = kvctl_fails(&old, &format!("backup create {at} {flag}"), 2);
        assert_mentions(refusal, "has encrypted backups");
    }
    let text = |at: &str| String::from_utf8_lossy(&stored(at.as_ref())).into_owned();
    for kind in ["key", "value", "bound", "prefix", "member", "user"] {
        assert_mentions(text(&format!("{at}.plain")), &format!("hidden-{kind}"));
    }
    assert!(!text(&at).contains("hidden"));

    assert_eq!(kvctl_json(&old, &format!("backup verify {at}"))["not_decrypted"], 1);
    assert_eq!(kvctl_json(&old, &format!("backup verify {at} {identity}"))["not_decrypted"], 0);
    let [_, other] = key_flags(&old, "other");
    assert_mentions(kvctl_fails(&new, &format!("backup restore {at}"), 2), "--identity");
    for command in ["verify", "restore"] {
        let refusal = kvctl_fails(&new, &format!("backup {command} {at} {other}"), 5);
        assert_mentions(refusal, "no --identity has the private key");
    }
    assert_eq!(new.client().keyspaces().await.unwrap().len(), 1);
    let restored = kvctl_json(&new, &format!("backup restore {at} {other} {identity}"));
    assert_mentions(&restored["omitted"], "--only-users");
    assert_same(&old.client().keyspace("listed"), &new.client().keyspace("listed")).await;
    assert_eq!(definition(&new, "listed").await.partitions[0].values, ["hidden-prefix"]);
    let shards = new.client().describe_keyspace("ranged").await.unwrap().shards;
    assert_eq!(shards[1].start, "hidden-bound");

    for from in [format!("{at} {identity}"), format!("{at}.small")] {
        kvctl(&old, "del hidden-key");
        kvctl(&old, &format!("revert hidden-key --to now --from {from}"));
        assert_same(&old.client(), &new.client()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_new_key_starts_a_chain_and_a_deleted_chain_is_missed() {
    let (old, new) = two_clusters().await;
    let (at, [first, identity]) = (location(&old), key_flags(&old, "first"));
    let [second, _] = key_flags(&old, "second");
    kvctl(&old, "put key value");
    let [.., newest] = ["", &first, &second].map(|flag| {
        let backup = kvctl_json(&old, &format!("backup create {at} --incremental {flag}"));
        assert_eq!(backup["kind"], "full");
        backup["chain"].as_str().unwrap().to_owned()
    });
    assert_eq!(kvctl(&old, &format!("backup prune {at} --keep 2 -o raw")).lines().count(), 1);
    kvctl(&old, &format!("backup verify {at}"));

    fs::remove_dir_all(Path::new(&at).join(&newest)).unwrap();
    let forget = format!("backup prune {at} --forget-chain {newest}");
    kvctl(&old, &format!("{forget} --dry-run"));
    let restore = format!("restore {identity}");
    let commands = [("list", 0), ("verify", 1), (&restore, 5)];
    for (command, code) in commands {
        let said = kvctl_fails(&new, &format!("backup {command} {at}"), code);
        assert_mentions(said, &format!("{newest} is missing"));
    }
    kvctl(&old, &forget);
    for (command, _) in commands {
        kvctl(&new, &format!("backup {command} {at}"));
    }
    assert_same(&old.client(), &new.client()).await;
}
