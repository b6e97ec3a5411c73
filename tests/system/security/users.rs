//! Users and permissions over the lifetime of a cluster.

#![cfg(feature = "full")]

use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::{Duration, Instant};

use quorate_client::api::auth_client::AuthClient;
use quorate_client::api::change_auth_request::Change;
use quorate_client::api::kv_client::KvClient;
use quorate_client::api::*;
use quorate_tests::cluster::{ADMIN, TIMEOUT};
use quorate_tests::raw::{at, failure, within};
use quorate_tests::{Cluster, ClusterOptions, Exit, Network, binaries, until_async};

use super::{
    HOUR, SHARDS, anonymous, assert_has, bearing, client_of, kvctl, owns, start, start_with, token,
};

/// Why a stale read with this token, or without one, fails at a node.
async fn stale_read(cluster: &Cluster, id: u64, token: Option<&str>) -> Result<(), Option<Reason>> {
    let mut kv =
        KvClient::new(Cluster::channel_to(&cluster.endpoint(id), Some(&anonymous(cluster))));
    let get = GetRequest { key: "a/1".into(), read: at(ReadLevel::Stale), ..GetRequest::default() };
    let reason = |status: tonic::Status| Some(Failure::from_details(status.details())?.0.reason());
    kv.get(bearing(token, get)).await.map(drop).map_err(reason)
}

async fn until_read_ends(cluster: &Cluster, id: u64, token: &str, end: Result<(), Reason>) {
    until_async(&format!("a read at node {id} ends with {end:?}"), TIMEOUT, || async {
        (stale_read(cluster, id, Some(token)).await == end.map_err(Some)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_and_a_user_at_the_command_line() {
    let mut cluster = start(&["--log-level=info,quorate_service=debug,quorate_auth=debug"]).await;
    let (admin, bare) = (cluster.admin().expect("TLS"), anonymous(&cluster));
    let root =
        |cluster: &Cluster, line: &str, input, code| kvctl(cluster, &admin, line, input, code);
    cluster.change_auth(Change::AddRole("app".into())).await;
    assert_has(&root(&cluster, "auth enable", "", 5), "you would be locked out");
    root(&cluster, "user add root --role root", "", 0);
    assert_has(&root(&cluster, "user add ada --password", "short\n", 2), "8 to 1024 bytes");
    root(&cluster, "user add ada --role app --password", "correct horse\n", 0);
    assert_has(&root(&cluster, "grant app read", "", 2), "needs one of --prefix");
    root(&cluster, "grant app read,write --prefix a/", "", 0);
    root(&cluster, "revoke app write --prefix a/fixed/", "", 0);

    assert_eq!(cluster.stop(3), Exit::Code(0));
    assert_has(&root(&cluster, "--timeout 30s auth enable", "", 5), "no response from n3,");
    assert_has(&root(&cluster, "auth status", "", 1), "auth is disabled");
    cluster.start_all().await;
    cluster.change_auth(Change::Enable(true)).await;
    assert_has(
        &root(&cluster, "user remove root", "", 5),
        "no user would have the right `security`",
    );

    let ada = |line: &str, input, code| kvctl(&cluster, &bare, line, input, code);
    assert_has(&ada("get a/1", "", 5), "log in (kvctl login)");
    assert_has(&ada("status", "", 5), "log in (kvctl login)");
    let wrong = [("ada", "battery staple\n"), ("eve", "correct horse\n")];
    for (user, password) in wrong {
        assert_has(
            &ada(&format!("login {user}"), password, 5),
            "the user or the password is wrong",
        );
    }
    assert_has(&ada("login ada", "correct horse\n", 0), "logged in as ada");
    let logins =
        std::fs::read_dir(cluster.directory().join("quorate/logins")).expect("a directory");
    let modes =
        logins.flatten().flat_map(|it| it.metadata()).map(|it| it.permissions().mode() & 0o777);
    assert_eq!(modes.collect::<Vec<_>>(), [0o600; 3]);
    assert_has(&ada("whoami", "", 0), "ada\n  read on the prefix \"a/\"\n  write on the keys from");
    ada("put a/1 hunter2", "", 0);
    assert_has(
        &ada("put a/fixed/1 v", "", 5),
        r#"ada lacks the permission write on the key "a/fixed/1""#,
    );
    assert_has(&ada("status", "", 5), "ada lacks the permission monitor");
    // These have clients or streams of their own.
    assert_has(&ada("bench put --count 9 --key-prefix a/b -o json", "", 0), r#""failed":0,"#);
    assert_has(&ada("load -", "a/2\tv\n", 0), "1 put");
    assert_has(&ada("scan a/2", "", 0), "a/2\tv");
    ada("passwd ada", "correct horse\nbattery staple\n", 0);
    ada("login ada", "correct horse\n", 5);
    ada("login ada", "battery staple\n", 0);
    ada("logout", "", 0);
    ada("get a/1", "", 5);

    let job = root(&cluster, "token create ada job", "", 0);
    let file = cluster.directory().join("job");
    std::fs::write(&file, &job).expect("it is written");
    let get = format!("--bearer-file {} get a/1", file.display());
    assert_eq!(ada(&get, "", 0), "hunter2");
    root(&cluster, "user limit ada --requests 500", "", 0);
    let users = root(&cluster, "users -o tsv", "", 0);
    assert!(
        users.starts_with("ada\tapp\tyes\tjob until ") && users.contains("500 requests/s"),
        "{users}"
    );
    assert_has(&root(&cluster, "roles -o tsv", "", 0), "root\tall\napp\tread on the prefix");
    root(&cluster, "token revoke ada job", "", 0);
    ada(&get, "", 5);

    let began = Instant::now();
    let checked = checked_guesses(Cluster::channel_to(&cluster.endpoint(1), Some(&bare))).await;
    // A node checks ten, and one more each second.
    assert!(checked <= 11 + began.elapsed().as_secs(), "{checked} in {:?}", began.elapsed());
    for log in cluster.ids().into_iter().map(|id| cluster.log(id)) {
        for secret in
            ["correct horse", "battery staple", "hunter2", "a/1", "quorate-login", job.trim()]
        {
            assert!(!log.contains(secret), "{secret} is in a log");
        }
    }
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", cluster.pid(1))).expect("read");
    let core = limits.lines().find_map(|line| line.strip_prefix("Max core file size"));
    assert_eq!(core.map(|it| it.split_whitespace().collect()), Some(vec!["0", "0", "bytes"]));
}

/// Sends 60 wrong passwords of `ada` at once, and returns how many were not throttled.
async fn checked_guesses(node: tonic::transport::Channel) -> u64 {
    let guess = async |_| {
        let (user, password) = ("ada".into(), "a guess".into());
        let login = within(TIMEOUT, LoginRequest { user, password, ..LoginRequest::default() });
        failure(&AuthClient::new(node.clone()).login(login).await.expect_err("it is wrong"))
    };
    let guesses = futures::future::join_all((0..60).map(guess)).await;
    guesses.iter().filter(|it| it.retry_after.is_none()).count() as u64
}

/// It runs alone, because slow hashes would keep the guesses below the limit by themselves.
#[tokio::test(flavor = "multi_thread")]
async fn most_of_a_burst_of_guesses_is_throttled() {
    quorate_tests::slots::run_alone();
    let cluster = start_with(ClusterOptions::of(1, SHARDS, &[])).await;
    let (user, password) = ("ada".into(), "correct horse".into());
    cluster.change_auth(Change::AddUser(AddUser { user, password, roles: Vec::new() })).await;
    cluster.enable_auth().await;
    let checked = checked_guesses(cluster.channel(1)).await;
    assert!((10..=15).contains(&checked), "{checked} of 60 guesses were checked");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_holds_within_the_lease_on_a_node_that_is_cut_off() {
    const LEASE: Duration = Duration::from_secs(3);
    let options = ClusterOptions::of(3, SHARDS, &["--auth-lease=3s"]);
    let mut cluster = start_with(ClusterOptions { network: Network::Proxies, ..options }).await;
    cluster.add_user("ada", owns("a/")).await;
    cluster.enable_auth().await;
    let job = token(&cluster, "ada", "job", HOUR).await;
    // A follower, so that the others need no election.
    let away = cluster.leader(0).await % 3 + 1;
    until_read_ends(&cluster, away, &job, Ok(())).await;
    cluster.isolate(away);
    let (cut, near) = (Instant::now(), away % 3 + 1);
    let revoke =
        Change::RevokeToken(ChangeToken { user: "ada".into(), name: "job".into(), ttl: None });
    let request = ChangeAuthRequest { change: Some(revoke), ..Default::default() };
    let revoked = auth_client::AuthClient::new(cluster.channel(near)).change_auth(request).await;
    let report = revoked.expect("two of three").into_inner().report.expect("a report");
    assert_eq!(report.silent_node_ids, [away]);
    assert_eq!(stale_read(&cluster, near, Some(&job)).await, Err(Some(Reason::Unauthenticated)));
    loop {
        let asked = cut.elapsed();
        match stale_read(&cluster, away, Some(&job)).await {
            // The links close a moment after they are set.
            Ok(()) => assert!(asked < LEASE + LEASE / 10, "it was served after {asked:?}"),
            Err(reason) => break assert_eq!(reason, Some(Reason::AuthUnconfirmed)),
        }
    }
    // By what it has on its disk, and without a quorum.
    cluster.kill(away);
    cluster.start_node(away);
    until_read_ends(&cluster, away, &job, Err(Reason::AuthUnconfirmed)).await;
    assert!(cluster.status(away).await.is_some());
    let stranger = Cluster::channel_to(&cluster.endpoint(away), Some(&anonymous(&cluster)));
    let status =
        cluster_client::ClusterClient::new(stranger).get_status(GetStatusRequest::default()).await;
    assert_eq!(failure(&status.expect_err("it is not known")).reason(), Reason::Unauthenticated);
    cluster.reconnect(away);
    until_read_ends(&cluster, away, &job, Err(Reason::Unauthenticated)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_is_of_no_use_to_another_principal_at_any_node() {
    let cluster = start(&[]).await;
    for user in ["ada", "bob"] {
        cluster.add_user(user, owns("a/")).await;
    }
    // Its session is of no principal, and is replaced without a word.
    let early = client_of(&cluster, "ada");
    early.put("a/1", "0").await.expect("a put");
    cluster.enable_auth().await;
    early.put("a/1", "1").await.expect("a put in a new session");

    let users = cluster.client().auth().await.expect("the state").users;
    let tag: String = users[0].tag.iter().map(|byte| format!("{byte:02x}")).collect();
    let kv = |user, id| {
        let files = cluster.certificates().of_user(user);
        KvClient::new(Cluster::channel_to(&cluster.endpoint(id), Some(&files)))
    };
    for first in cluster.ids() {
        let opened = kv("ada", first).open_session(OpenSessionRequest::default()).await;
        let id = opened.expect("a session").into_inner().session_id;
        let session = Some(WriteSession { id: id.clone(), sequence: 1, ..Default::default() });
        let put =
            PutRequest { key: "a/1".into(), session, return_previous: true, ..Default::default() };
        let cancel = |sequence| CancelRequest {
            key: "a/1".into(),
            session_id: id.clone(),
            sequence,
            ..Default::default()
        };
        kv("ada", first).put(put.clone()).await.expect("its first write");
        for node in cluster.ids() {
            let mut forged = tonic::Request::new(put.clone());
            forged.metadata_mut().insert("quorate-principal", tag.parse().expect("a header"));
            let mut bob = kv("bob", node);
            for refused in [
                bob.put(forged).await.err(),
                bob.cancel(cancel(1)).await.err(),
                bob.cancel(cancel(2)).await.err(),
            ] {
                assert_eq!(
                    failure(&refused.expect("it is refused")).reason(),
                    Reason::SessionForeign
                );
            }
            assert!(kv("ada", node).put(put.clone()).await.expect("a retry").into_inner().replayed);
            kv("ada", node).cancel(cancel(1)).await.expect("its own");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_argument_that_widens_a_command_works_with_a_warning() {
    let cluster = start(&[]).await;
    cluster.change_auth(Change::AddRole("app".into())).await;
    let admin = cluster.admin().expect("TLS");
    let run = |words: &[&str]| kvctl(&cluster, &admin, &words.join(" "), "", 0);
    assert_has(&run(&["grant app read --prefix", ""]), "use --all-keys");
    assert_has(&run(&["roles -o tsv"]), "app\tread on all keys");
    assert_has(&run(&["revoke app read --range", "", ""]), "use --all-keys");
    assert_has(&run(&["grant app read -o json --range a", ""]), r#"{"message":"warning: "#);
    assert_has(&run(&["user limit", ""]), "use --default");
    for keys in ["--all-keys", "--prefix a", "--range a b"] {
        assert!(!run(&["grant app read", keys]).contains("warning"), "{keys}");
    }
}

fn kvnode(cluster: &Cluster, id: u64, command: &[&str]) -> String {
    let mut kvnode = Command::new(binaries::path("kvnode"));
    let output = kvnode.args(command).arg("--data-dir").arg(&cluster.node(id).data).output();
    let output = output.expect("kvnode starts");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_joins_or_is_recovered_is_never_open() {
    // Without --client-ca, so that only users keep a stranger out.
    let mut cluster = Cluster::start(ClusterOptions::of(3, SHARDS, &[])).await;
    let password = "correct horse".to_owned();
    let admin =
        AddUser { user: ADMIN.into(), password: password.clone(), roles: vec!["root".into()] };
    cluster.change_auth(Change::AddUser(admin)).await;
    let client = cluster.client();
    let login = client.login(ADMIN, &password).await.expect("a login").token;
    client.change_auth(Change::Enable(true)).await.expect("it is enabled");
    let read = async |cluster: &Cluster, id, token: Option<&str>| {
        let get = GetRequest { key: "k".into(), read: at(ReadLevel::Stale), ..Default::default() };
        cluster.kv(id).get(bearing(token, get)).await.is_ok()
    };
    let until_served = async |cluster: &Cluster, id| {
        until_async("the user is served", TIMEOUT, || async {
            assert!(!read(cluster, id, None).await, "node {id} has let a stranger in");
            read(cluster, id, Some(&login)).await.then_some(())
        })
        .await;
    };
    let joined = cluster.add_node();
    cluster.start_node(joined);
    until_served(&cluster, joined).await;

    cluster.kill_all();
    let file = cluster.node(joined).data.join("AUTH");
    std::fs::write(&file, "damaged").expect("it is written");
    cluster.start_missing();
    until_served(&cluster, joined).await;

    cluster.kill_all();
    assert_has(&kvnode(&cluster, 1, &["recover", "plan"]), "Auth is enabled. Users and roles are");
    assert_has(&kvnode(&cluster, 1, &["recover", "apply", "--accept-loss"]), "Done.");
    // The new meta group has the users too.
    std::fs::write(cluster.node(1).data.join("AUTH"), "damaged").expect("it is written");
    cluster.start_node(1);
    until_served(&cluster, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_needs_the_disks_of_a_majority() {
    let mut cluster = start(&["--auth-lease=2s"]).await;
    cluster.enable_auth().await;
    let stranger = client_of(&cluster, "eve");
    assert_has(&kvnode(&cluster, 1, &["auth", "reset"]), "in use");
    let mark = async |cluster: &mut Cluster, id| {
        assert_eq!(cluster.stop(id), Exit::Code(0));
        assert_has(&kvnode(cluster, id, &["auth", "reset"]), "is marked");
        cluster.start_all().await;
    };
    // A node asks the others as soon as it is confirmed, which its readiness waits for.
    mark(&mut cluster, 1).await;
    cluster.change_auth(Change::AddRole("later".into())).await;
    assert_eq!(
        stranger.get("k").await.expect_err("one is not enough").reason(),
        Some(Reason::Unauthenticated)
    );
    mark(&mut cluster, 2).await;
    until_async("auth is disabled", TIMEOUT, || async { stranger.put("k", "v").await.ok() }).await;
    // The marks are of that time.
    cluster.change_auth(Change::Enable(true)).await;
    cluster.kill(1);
    cluster.start_all().await;
    cluster.change_auth(Change::AddRole("last".into())).await;
    assert_eq!(cluster.client().auth().await.expect("the state").mode(), AuthMode::Enabled);
}
