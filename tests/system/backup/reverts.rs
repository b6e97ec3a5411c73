//! `kvctl revert`, from the change history and from backups.

use std::time::Duration;

use quorate_tests::cluster::TIMEOUT;
use quorate_tests::stepper::Stepper;
use quorate_tests::{Cluster, Exit, WatchedProcess, until_async};

use super::backups::{assert_mentions, definition, location, time};
use super::interrupted::freeze;
use super::support::{
    command, contents, fill, kvctl, kvctl_fails, kvctl_json, small_cluster, two_clusters,
};

/// Runs commands that are separated by semicolons, and returns the output of the last.
pub fn script(cluster: &Cluster, commands: &str) -> String {
    commands.split(';').fold(String::new(), |_, command| kvctl(cluster, command))
}

fn state(cluster: &Cluster) -> String {
    kvctl(cluster, "scan -o tsv").replace('\t', "=").replace('\n', " ")
}

async fn recording_cluster() -> Cluster {
    let cluster = small_cluster().await;
    kvctl(&cluster, "keyspace alter default --retention 1h");
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_a_prefix_and_a_keyspace_are_reverted_and_that_is_undone() {
    let cluster = recording_cluster().await;
    let cut = script(&cluster, "put a/bob 1; put a/bobby 1; put a/same 1; put b 1; cut");
    script(&cluster, "del a/bob; put a/bobby 2; put a/new 2; put b 2");
    let shown = kvctl(&cluster, &format!("revert --prefix a/ --to {cut} --dry-run"));
    assert_eq!(shown, "create\ta/bob\t\t1\nupdate\ta/bobby\t2\t1\ndelete\ta/new\t2");
    assert_eq!(definition(&cluster, "default").await.holds, []);

    assert_eq!(kvctl(&cluster, &format!("revert a/bob --to {cut}")), "1");
    assert_eq!(definition(&cluster, "default").await.holds[0].time.to_string(), cut);
    for (answer, code) in [("n\n", 1), ("y\n", 0)] {
        assert_eq!(state(&cluster), "a/bob=1 a/bobby=2 a/new=2 a/same=1 b=2");
        let mut revert = command(&cluster.endpoints(), &format!("revert --prefix a/ --to {cut}"));
        let mut asked = WatchedProcess::spawn_on_terminal(&mut revert);
        asked.type_in(answer);
        asked.line(&["Revert 2 keys that begin with a/? [y/N]"]);
        assert_eq!(asked.wait_exit(), Exit::Code(code));
    }
    assert_mentions(kvctl_fails(&cluster, &format!("revert --prefix= --to {cut}"), 2), "--yes");
    let done = kvctl_json(&cluster, &format!("revert --prefix= --to {cut} --yes"));
    assert_eq!(state(&cluster), "a/bob=1 a/bobby=1 a/same=1 b=1");

    let (start, end) = (time(&done["start_cut"]), time(&done["end_cut"]));
    script(&cluster, &format!("put c 3; revert --prefix= --yes --to {start} --start {end}"));
    assert_eq!(state(&cluster), "a/bob=1 a/bobby=1 a/same=1 b=2 c=3");
    let holds = definition(&cluster, "default").await.holds;
    let times = Vec::from_iter(holds.iter().map(|it| format!("{} {}", it.name, it.time)));
    assert_eq!(times, [format!("revert {start}"), format!("revert-earlier {cut}")]);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn keys_that_change_meanwhile_survive_a_revert_and_its_repetition() {
    let cluster = recording_cluster().await;
    let cut = script(&cluster, "put k1 old; put k2 old; put k3 old; put k4 old; cut");
    script(&cluster, "put k1 bad; del k2 k3 k4; put k5 bad");
    let (stepper, arguments) = (Stepper::new(&["Watch"]), format!("revert --prefix k --to {cut}"));
    let mut revert = freeze(&stepper, &cluster, 0, &format!("{arguments} -o json"));
    let plan: serde_json::Value = serde_json::from_str(&revert.line(&["start_cut"])).unwrap();
    script(&cluster, "put k1 new; put k2 new; put k5 new");
    stepper.release(true);
    revert.line(&[r#""reverted":2,"changed":3"#]);
    assert_eq!(revert.wait_exit(), Exit::Code(1));

    kvctl(&cluster, "del k3");
    let repeat = format!("{arguments} --start {}", time(&plan["start_cut"]));
    let said = kvctl_fails(&cluster, &repeat, 1);
    assert_mentions(&said, "k3: changed after the start cut");
    assert_mentions(&said, "did not revert 4 keys");
    assert_eq!(state(&cluster), "k1=new k2=new k4=old k5=new");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn leases_are_skipped_and_deadlines_are_kept() {
    let cluster = recording_cluster().await;
    let client = cluster.client();
    let lease = client.grant_lease(Duration::from_hours(1)).await.unwrap().id;
    client.put("released", "1").lease(lease).await.unwrap();
    kvctl(&cluster, "put lasting 1 --ttl 1h");
    let deadline = client.get("lasting").await.unwrap().expires_at_ms;
    let cut = client.put("brief", "1").ttl(Duration::from_secs(1)).await.unwrap().log_time;
    until_async("the key expires", TIMEOUT, || async {
        (!client.get("brief").await.ok()?.found).then_some(())
    })
    .await;
    script(&cluster, "del released; put lasting 1");
    client.put("taken", "2").lease(lease).await.unwrap();

    let done = kvctl_json(&cluster, &format!("revert --prefix= --yes --to {cut}"));
    assert_eq!([&done["reverted"], &done["leased"], &done["expired"]], [1, 2, 1]);
    assert_mentions(kvctl_fails(&cluster, &format!("revert taken --to {cut}"), 5), "has a lease");
    assert_eq!(state(&cluster), "lasting=1 taken=2");
    assert!(client.get("lasting").await.unwrap().expires_at_ms.abs_diff(deadline) < 30_000);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_backup_reverts_a_keyspace_without_history() {
    let (cluster, other) = two_clusters().await;
    let at = location(&cluster);
    kvctl(&cluster, "keyspace alter default --retention 0");
    script(&cluster, &format!("put k1 1; put k2 1; put k3 1; put z 1; backup create {at}"));
    let cut = script(&cluster, "put k2 0; put k2 2; del k3; put k0 2; cut");
    script(&cluster, "del --prefix k; put k3 3; put z 3");
    kvctl(&cluster, &format!("backup create {at} --incremental --no-hold"));
    let revert = format!("revert --prefix k --to {cut}");
    assert_mentions(kvctl_fails(&cluster, &revert, 5), "--from");

    let revert = format!("{revert} --from {at}");
    assert_eq!(kvctl(&cluster, &format!("{revert} --dry-run -o raw")), "k0\nk1\nk2\nk3");
    let start = time(&kvctl_json(&cluster, &revert)["start_cut"]);
    assert_eq!(state(&cluster), "k0=2 k1=1 k2=2 z=3");
    kvctl(&cluster, &format!("revert --prefix k --to {start}"));
    assert_eq!(state(&cluster), "k3=3 z=3");

    let refusal = kvctl_fails(&other, &revert, 2);
    kvctl(&other, &format!("{revert} {}", refusal.split_once(", add ").unwrap().1));
    assert_eq!(state(&other), "k0=2 k1=1 k2=2");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_revert_finishes_although_it_exceeds_the_history() {
    let cluster = small_cluster().await;
    let (client, at) = (cluster.client(), location(&cluster));
    fill(&client, "k", 600).await;
    let before = contents(&client).await;
    kvctl(&cluster, &format!("backup create {at} --no-hold"));
    script(&cluster, "del --prefix k; keyspace alter default --retention-bytes 4KiB");
    let revert = format!("revert --prefix k --to now --from {at}");
    assert_mentions(kvctl_fails(&cluster, &revert, 0), "(--retention-bytes)");
    assert_eq!(contents(&client).await, before);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn what_cannot_be_reverted_is_refused() {
    let cluster = recording_cluster().await;
    kvctl(&cluster, "keyspace create votes --type counter --shards 1");
    kvctl(&cluster, "keyspace create log --partition round-robin --lanes 1 --retention 1h");
    let cut = script(&cluster, "-k log append a; -k log cut");
    script(&cluster, "-k log del --prefix 0; put k 1; keyspace mode default read-only");
    for (arguments, code, part) in [
        ("k --to now", 2, "in the past"),
        ("k --to 1m --start 2m", 2, "earlier than --to"),
        ("k --to 2h", 5, "history of shard"),
        ("k --to 1s -k votes", 5, "CRDT"),
        (&format!("--prefix 0 --to {cut} -k log"), 5, "appended key"),
        (&format!("k --to {cut}"), 5, "unfinished after 0 keys"),
    ] {
        assert_mentions(kvctl_fails(&cluster, &format!("revert {arguments}"), code), part);
    }
}
