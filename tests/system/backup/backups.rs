//! `kvctl backup create`: selections, increments, holds and continuous backups.

use std::fmt::Display;
use std::fs;
use std::path::Path;
use std::time::Duration;

use quorate_proto::v1::{Grant, ImportRequest, ImportRow, MapKeyspace, Right};
use quorate_tests::cluster::{Certificates, TIMEOUT};
use quorate_tests::{Cluster, ClusterOptions, Exit, WatchedProcess, until, until_async};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::support::{
    assert_same, command, contents, fill, kvctl, kvctl_fails, kvctl_json, small_cluster, spawn,
    two_clusters,
};

/// Returns a location that does not exist yet.
pub fn location(cluster: &Cluster) -> String {
    cluster.directory().join("backups").display().to_string()
}

pub async fn definition(cluster: &Cluster, name: &str) -> MapKeyspace {
    let status = cluster.client().describe_keyspace(name).await.expect("a keyspace");
    status.keyspace.expect("a definition")
}

/// Parses a time in JSON output.
pub fn time(value: &Value) -> u64 {
    value.as_str().and_then(|text| text.parse().ok()).expect("a cut")
}

#[track_caller]
pub fn assert_mentions(text: impl Display, part: &str) {
    let text = text.to_string();
    assert!(text.contains(part), "no {part:?} in {text}");
}

fn chains(cluster: &Cluster, location: &str) -> Vec<Value> {
    let listed = kvctl(cluster, &format!("backup list {location} -o json"));
    listed.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

/// Writes a key, and waits until `--follow -o json` reports a backup that has it.
pub async fn put_and_follow(cluster: &Cluster, follower: &mut WatchedProcess, key: &'static str) {
    let written = cluster.client().put(key, key).await.expect("a put").log_time;
    until("a backup has the key", TIMEOUT, || {
        let backup: Value = serde_json::from_str(&follower.line(&["\"kind\""])).expect("JSON");
        (time(&backup["time"]) >= written).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_default_cluster_is_backed_up_and_restored_without_any_setup() {
    let (mut old, new) = two_clusters().await;
    let (directory, client) = (old.directory().to_owned(), old.client());
    let run = |cluster: &Cluster, arguments: &str| {
        let mut command = command(&cluster.endpoints(), arguments);
        let output = command.current_dir(&directory).output().unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.success(), "{arguments}: {printed}");
        printed
    };
    fill(&client, "a", 100).await;
    let full = run(&old, "backup create ./backups");
    for part in ["AS OF", "full", "strict", "left out: users and roles", "for 72 h,"] {
        assert_mentions(&full, part);
    }
    let first = contents(&client).await;
    client.delete("a000007").await.unwrap();
    fill(&client, "b", 10).await;
    assert_mentions(run(&old, "backup create ./backups --incremental"), "incremental");
    let second = contents(&client).await;
    let keyspace = definition(&old, "default").await;

    old.kill_all();
    assert_mentions(run(&old, "backup verify ./backups"), "intact");
    assert_mentions(run(&old, "backup verify ./backups --max-age 1h"), "intact");
    assert_eq!(run(&old, "backup prune ./backups --keep 1 -o raw"), "");
    let cuts = run(&old, "backup list ./backups --all -o raw");
    assert_eq!(cuts.lines().nth(1), Some(&*keyspace.backed_up.to_string()));
    assert_eq!(keyspace.held_after(), Some(keyspace.backed_up));

    assert_mentions(run(&new, "backup restore ./backups"), "restored 1 keyspace as of 20");
    assert_eq!(contents(&new.client()).await, second);
    let listed = run(&old, "backup list ./backups -o tsv");
    for (printed, name, expected) in [(3, "first", first), (4, "second", second)] {
        let printed = listed.split('\t').nth(printed).unwrap();
        run(&new, &format!("backup restore ./backups --at {printed} --as {name}"));
        assert_eq!(contents(&new.client().keyspace(name)).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn increments_keep_their_selection_and_fall_back_to_full_backups() {
    let cluster = small_cluster().await;
    let (at, client) = (location(&cluster), cluster.client());
    let create = |flags: &str| kvctl_json(&cluster, &format!("backup create {at} {flags}"));
    kvctl(&cluster, "keyspace create app --shards 1");
    kvctl(&cluster, "keyspace create cache --shards 1");

    let arguments = format!("backup create {at} --exclude cache --incremental -o json");
    let output = command(&cluster.endpoints(), &arguments).env("KVCTL_KEYSPACE", "app").output();
    let first: Value = serde_json::from_slice(&output.unwrap().stdout).unwrap();
    assert_eq!(first["keyspaces"], json!(["default", "app"]));
    assert_mentions(&first["full_because"], "no complete backup");
    assert_mentions(&first["omitted"], "cache (excluded)");
    let cache = definition(&cluster, "cache").await;
    assert_eq!((cache.backed_up, cache.holds.len()), (0, 0));

    // A one-off backup narrows neither restores nor increments, and does not move their hold.
    client.keyspace("app").put("k", "v").await.unwrap();
    let one_off = create("-k app --causal");
    assert_eq!((&one_off["keyspaces"], &one_off["strict"]), (&json!(["app"]), &json!(false)));
    assert_eq!(definition(&cluster, "app").await.held_after(), Some(time(&first["time"])));
    let plan = format!("backup restore {at} --exclude default --as copy --dry-run");
    let plan = kvctl_json(&cluster, &plan);
    assert_eq!(plan["chain"], first["chain"]);
    assert_mentions(&plan["omitted"], one_off["chain"].as_str().unwrap());
    let second = create("--incremental");
    assert_eq!((&second["chain"], &second["changes"]), (&first["chain"], &json!(1)));
    assert_eq!(second["keyspaces"], first["keyspaces"]);

    let released = kvctl_json(&cluster, &format!("backup release {at}/"));
    assert_eq!(released["keyspaces"], first["keyspaces"]);
    assert_eq!(definition(&cluster, "app").await.holds, []);
    kvctl(&cluster, "keyspace alter default --retention 1s");
    client.put("unheld", "v").await.unwrap();
    until_async("the history is gone", TIMEOUT, || async {
        client.get("unheld").at(time(&second["time"])).await.err()
    })
    .await;
    let third = create("--incremental --no-hold");
    assert_mentions(&third["full_because"], "no longer has all changes");
    assert_eq!((&third["keys"], &third["hold"]), (&json!(2), &Value::Null));
    let app = definition(&cluster, "app").await;
    assert_eq!((app.backed_up, app.holds.len()), (time(&third["time"]), 0));

    for flags in ["--dry-run", ""] {
        let pruned = kvctl_json(&cluster, &format!("backup prune {at} --keep 1 {flags}"));
        assert_eq!(pruned["removed"], json!([first["chain"]]));
    }
    assert_eq!(chains(&cluster, &at).len(), 2);

    let all = create("--causal");
    create("--exclude app");
    assert_eq!(create("--incremental")["chain"], all["chain"]);
}

pub async fn bad_input_is_explained_and_changes_nothing(cluster: &Cluster) {
    let at = location(cluster);
    kvctl(cluster, "keyspace create app --shards 1");
    let fails = |arguments: &str, code, part| {
        let arguments = format!("backup {}", arguments.replace('@', &at));
        assert_mentions(kvctl_fails(cluster, &arguments, code), part);
    };
    fails("create @ --keyspaces app,typo", 2, "typo: no such keyspace");
    fails("create @ --keyspaces app,", 2, "1 to 64 characters");
    fails("create @ -k app --exclude app", 2, "app: excluded");
    fails("create @ --exclude app,default", 5, "no keyspace is left");
    fails("create @ --interval 1s", 2, "--follow");
    fails("create @ --follow --interval 0s", 2, "longer than 0");
    fails("create @ --rate-limit fast", 2, "expected a size");
    fails("prune @ --keep 0", 2, "at least 1");
    fails("restore", 2, "LOCATION");
    for command in ["list @", "verify @", "prune @", "restore @"] {
        fails(command, 2, "backups");
    }
    assert!(!Path::new(&at).exists());
    fs::write(&at, "a file").unwrap();
    fails("create @", 2, "directory");
    fails("create @ --follow", 2, "directory");
    fs::remove_file(&at).unwrap();
    fs::create_dir(&at).unwrap();
    fails("verify @", 1, "no complete backup");
    fails("prune @ --keep 1", 0, "no complete backup");
    assert_eq!(definition(cluster, "app").await.holds, []);

    let backup = kvctl_json(cluster, &format!("backup create {at}"));
    fails("verify @ --max-age 1ms", 1, "(--max-age)");
    fails(&format!("restore @/{}/", backup["chain"].as_str().unwrap()), 2, "use its parent");
    fails("restore @ --at 2031-05-01T12:00:00", 2, "time zone is missing");
    fails("restore @ --at yesterday", 2, "expected a cut");
    fails("restore @ --at 2001-01-05T10:00:00Z", 2, "cover");
    fails("restore @ --at 2999-01-05T10:00:00Z", 2, "cover");
    fails("restore @ --as copy", 2, "single keyspace");
    fails("restore @ -k app --as Copy", 2, "1 to 64 characters");
    fails("restore @ -k typo", 2, "typo");
    fails("restore @ --exclude typo", 2, "typo");
    fails("restore @ --chain typo", 2, "typo");
    fails("restore --abandon -k app", 5, "not being restored");
    fails("restore --abandon --dry-run", 2, "cannot be used");
    assert_eq!(definition(cluster, "app").await.mode_epoch, 0);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_chain_follows_new_dropped_recreated_and_altered_keyspaces() {
    let (old, new) = two_clusters().await;
    let at = location(&old);
    let run = |commands: &[&str]| {
        for arguments in commands {
            kvctl(&old, arguments);
        }
        kvctl_json(&old, &format!("backup create {at} --incremental"))
    };
    run(&[
        "keyspace create gone --shards 1",
        "keyspace create again --shards 1",
        "keyspace create users --partition list --list eu=de",
        "keyspace create votes --type counter --shards 2",
        "-k gone put k lost",
        "-k again put first 1",
        "-k votes incr yes",
    ]);
    let second = run(&[
        "keyspace drop gone --yes",
        "keyspace drop again --yes",
        "keyspace create again --partition range",
        "keyspace create fresh --shards 1",
        "keyspace alter users --list eu=fr --max-bytes 1GiB",
        "-k again put second 2",
        "-k fresh put k v",
        "-k users put fr/ada v",
        "-k votes incr yes",
    ]);
    assert_eq!(second["kind"], "incremental");
    assert_mentions(&second["omitted"], "gone (dropped");
    assert_eq!(run(&["-k fresh put later v"])["changes"], 1);

    kvctl(&new, &format!("backup restore {at}"));
    for name in ["again", "fresh", "users"] {
        assert_same(&old.client().keyspace(name), &new.client().keyspace(name)).await;
    }
    assert_eq!(kvctl(&new, "-k votes get yes"), "2");
    assert_eq!(definition(&new, "users").await.settings().max_bytes, 1 << 30);
    assert!(new.client().describe_keyspace("gone").await.is_err());
    kvctl(&old, &format!("backup restore {at} -k gone"));
    assert_eq!(kvctl(&old, "-k gone get k"), "lost");

    let other = kvctl_json(&new, &format!("backup create {at} --incremental"));
    assert_mentions(&other["full_because"], "other clusters");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_continuous_backup_survives_outages_and_its_chains_overlap() {
    let (mut old, new) = two_clusters().await;
    let at = location(&old);
    let follow = format!("backup create {at} --follow --interval 200ms --timeout 2s -o json");
    let mut follower = spawn(&old, &follow);
    put_and_follow(&old, &mut follower, "first").await;

    old.kill_all();
    follower.line(&["retrying"]);
    old.start_all().await;
    put_and_follow(&old, &mut follower, "after the cluster's outage").await;

    let aside = format!("{at}.aside");
    follower.signal(Signal::STOP);
    fs::rename(&at, &aside).unwrap();
    fs::write(&at, "not a directory").unwrap();
    follower.signal(Signal::CONT);
    old.client().put("during the store's outage", "v").await.unwrap();
    follower.line(&["retrying in 2 s"]);
    follower.signal(Signal::STOP);
    fs::remove_file(&at).unwrap();
    fs::rename(&aside, &at).unwrap();
    follower.signal(Signal::CONT);
    put_and_follow(&old, &mut follower, "after the store's outage").await;
    follower.signal(Signal::TERM);
    assert_eq!(follower.wait_exit(), Exit::Code(130));
    assert_eq!(chains(&old, &at).len(), 1);
    kvctl(&new, &format!("backup restore {at} --as survived"));
    assert_same(&old.client(), &new.client().keyspace("survived")).await;

    let mut follower = spawn(&old, &format!("{follow} --full-every 2s"));
    for _ in 0..2 {
        follower.line(&["\"full\"", "--full-every"]);
        follower.line(&["\"sequence\":3,"]);
    }
    put_and_follow(&old, &mut follower, "last").await;
    follower.signal(Signal::INT);
    assert_eq!(follower.wait_exit(), Exit::Code(130));
    let mut listed = chains(&old, &at);
    listed.retain(|chain| chain["state"] == "complete");
    for pair in listed[..3].windows(2) {
        assert!(time(&pair[1]["from"]) <= time(&pair[0]["to"]), "{pair:?}");
    }
    kvctl(&old, &format!("backup verify {at}"));
    kvctl(&old, &format!("backup prune {at} --keep 1 --grace 0s"));
    assert_eq!(chains(&old, &at).len(), 1);
    kvctl(&new, &format!("backup restore {at}"));
    assert_same(&old.client(), &new.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_slow_backup_shows_progress_and_has_the_writes_made_meanwhile() {
    let (old, new) = two_clusters().await;
    let (at, client) = (location(&old), old.client());
    for key in 0..48 {
        client.put(format!("k{key:02}"), vec![key; 256 << 10]).await.unwrap();
    }
    until_async("the size is known", TIMEOUT, || async {
        client.describe_keyspace("default").await.ok()?.bytes.filter(|bytes| *bytes > 12 << 20)
    })
    .await;
    let started = std::time::Instant::now();
    let mut backup = spawn(&old, &format!("backup create {at} --rate-limit 1MiB"));
    backup.line(&["%", "iB/s", " left"]);
    backup.signal(Signal::STOP);
    client.delete("k00").await.unwrap();
    client.put("k01", "changed behind the scan").await.unwrap();
    backup.signal(Signal::CONT);
    assert_eq!(backup.wait_exit(), Exit::Code(0));
    assert!(started.elapsed() > Duration::from_secs(9));
    kvctl(&new, &format!("backup restore {at}"));
    assert!(contents(&client).await == contents(&new.client()).await);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn the_backup_right_suffices_to_back_up_but_not_to_restore() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(1, 2, &[]));
    cluster.secure();
    cluster.start_all().await;
    kvctl(&cluster, "keyspace create votes --type counter --shards 1");
    kvctl(&cluster, "-k votes incr yes");
    kvctl(&cluster, "put k v");
    cluster.add_user("keeper", vec![Grant::of(Right::Backup)]).await;
    cluster.add_user("reader", vec![Grant::of_prefix(Right::Read, b"")]).await;
    cluster.enable_auth().await;
    let at = location(&cluster);
    let run = |user, verb, flags, code| {
        let mut command = command(&cluster.endpoints(), &format!("backup {verb} {at} {flags}"));
        command.args(Certificates::flags(&cluster.certificates().of_user(user)));
        let output = command.output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    run("reader", "create", "--follow", 5);
    assert!(!Path::new(&at).exists());
    assert_mentions(run("keeper", "create", "-o json", 0), "\"keys\":2");
    assert_mentions(run("keeper", "create", "--incremental", 0), "incremental");
    run("keeper", "restore", "-k default --as copy", 5);
    assert_mentions(run("keeper", "release", "", 0), "default");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_standby_is_backed_up_at_a_checkpoint_or_with_a_warning() {
    let (source, standby) = two_clusters().await;
    let at = location(&standby);
    fill(&source.client(), "k", 20).await;
    let mut mirror = spawn(&standby, &format!("mirror run --from {}", source.endpoints()));
    mirror.line(&["following"]);
    let backup = kvctl_json(&standby, &format!("backup create {at}"));
    assert!(!backup["omitted"].to_string().contains("checkpoint"), "{backup}");
    assert_mentions(kvctl_fails(&standby, &format!("backup restore {at}"), 5), "mode standby");

    // The mirror dies between an import and its checkpoint.
    drop(mirror);
    kvctl(&source, "put torn v");
    let keyspace = Some(definition(&standby, "default").await.version());
    let rows = vec![ImportRow { key: "torn".into(), value: "v".into(), ..Default::default() }];
    let import = ImportRequest { keyspace, round: 1 << 32, rows, ..Default::default() };
    standby.client().import(import).await.unwrap();
    let backup = kvctl_json(&standby, &format!("backup create {at} --incremental"));
    assert_mentions(&backup["omitted"], "checkpoint");
    let restored = kvctl_json(&source, &format!("backup restore {at} -k default --as copy"));
    assert_mentions(&restored["omitted"], "checkpoint");
    assert_same(&source.client(), &source.client().keyspace("copy")).await;
    kvctl(&source, "-k copy put writable yes");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_scheduled_increment_replaces_an_old_chain_without_a_gap() {
    let cluster = small_cluster().await;
    let at = location(&cluster);
    kvctl_fails(&cluster, &format!("backup create {at} --full-every 1h"), 2);
    let backups = ["1ms", "1h", "1ms", "1h"].map(|length| {
        kvctl(&cluster, "incr count");
        kvctl_json(&cluster, &format!("backup create {at} --incremental --full-every {length}"))
    });
    let kinds = backups.each_ref().map(|it| it["kind"].as_str().unwrap());
    assert_eq!(kinds, ["full", "incremental", "full", "incremental"]);
    assert_eq!(backups[2]["chain"], backups[3]["chain"]);
    let [old, new] = &chains(&cluster, &at)[..] else { panic!("not two chains") };
    assert!(time(&old["to"]) >= time(&new["from"]));
    assert!(backups.iter().all(|it| !it.to_string().contains("the gap")), "{backups:?}");
}
