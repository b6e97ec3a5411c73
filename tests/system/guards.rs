//! Every guard against every method of the client API and the etcd API.

mod caller;
pub(crate) mod probes;

use std::pin::pin;
use std::time::{Duration, Instant};

use futures::future::{Either, join_all, select};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use prost::Message;
use quorate_auth::{Access, AccessRule};
use quorate_client::Client;
use quorate_proto::limits::{DECODE_BYTES_MAX, KEY_BYTES_MAX, VALUE_BYTES_CEILING};
use quorate_proto::method::{Method, MethodClass};
use quorate_proto::v1::KeyspaceMode::{self, Active, ReadOnly, Restoring, Standby};
use quorate_proto::v1::change_auth_request::Change;
use quorate_proto::v1::{
    AddUser, ChangeRoles, Failure, KeyspaceVersion, PrincipalLimits, Reason, SetLimits,
    SetModeRequest,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, ClusterOptions, until_async};
use tokio::time::timeout;

use self::caller::{Caller, is_watch};
use self::probes::Effect::{Adds, Imports, Other, Reads, Removes, Renews};
use self::probes::{BOUNDED, ETCD, Input, LWW, PLAIN, Probe, QUEUE};
use crate::cluster::membership::{kvctl, map_where};
use crate::security::token;

const HOUR: Duration = Duration::from_secs(3_600);
const VALUE_BYTES_MAX: usize = 16 << 10;
const KEYSPACES: [(&str, &str); 5] = [
    (PLAIN, "--shards 1 --retention 1h"),
    (QUEUE, "--partition round-robin --lanes 1"),
    (LWW, "--shards 1 --type lww"),
    (BOUNDED, "--shards 1 --type bounded"),
    (ETCD, "--etcd"),
];

async fn start(nodes: u64) -> Cluster {
    let limit = format!("--max-value-size={VALUE_BYTES_MAX}B");
    let mut cluster = Cluster::prepare(ClusterOptions::of(nodes, 1, &[&limit]));
    cluster.serve_etcd(ETCD);
    cluster.start_all().await;
    cluster
}

/// Creates the keyspaces, with further `options`, and waits until every node can read them.
async fn create_keyspaces(cluster: &Cluster, options: &str) -> Input {
    for (name, kind) in KEYSPACES {
        kvctl(cluster, format!("keyspace create {name} {kind} {options}").trim(), 0);
    }
    let map = map_where(cluster, "the keyspaces", |map| map.keyspace_named(ETCD).is_some()).await;
    let input = Input {
        key: "key".into(),
        value: "1".into(),
        wait: None,
        lease: cluster.client().keyspace(PLAIN).grant_lease(HOUR).await.unwrap().id,
        plain: map.keyspace_named(PLAIN).unwrap().version(),
        lww_shard: map.shards_in(map.keyspace_named(LWW).unwrap().id)[0].id,
    };
    for node in cluster.ids() {
        wait_readable(&Caller::new(cluster, node), &input).await;
    }
    input
}

async fn wait_readable(caller: &Caller, input: &Input) {
    for method in [Method::Cut, Method::Read, Method::AwaitThreshold, Method::EtcdRange] {
        let probe = &probes::of(method, input)[0];
        let is_served = || async { caller.send(probe).await.is_none().then_some(()) };
        until_async(probe.method.name(), TIMEOUT, is_served).await;
    }
}

/// Enables authentication for two users with every permission. Returns a client of one, and a
/// caller of the other, `ada`.
async fn enable_auth(cluster: &Cluster, node: u64) -> (Client, Caller) {
    for user in ["root", "ada"] {
        let user = AddUser { user: user.into(), roles: vec!["root".into()], ..AddUser::default() };
        cluster.change_auth(Change::AddUser(user)).await;
    }
    let (root, mut ada) = (cluster.client_of(&[node]), Caller::new(cluster, node));
    ada.token = Some(token(cluster, "ada", "test", HOUR).await);
    root.set_bearer_token(&token(cluster, "root", "test", HOUR).await).unwrap();
    root.change_auth(Change::Enable(true)).await.unwrap();
    (root, ada)
}

/// Sets the mode of all keyspaces, and returns the new version of [`PLAIN`].
async fn set_mode(client: &Client, mode: KeyspaceMode) -> KeyspaceVersion {
    for (name, _) in KEYSPACES {
        let old = client.describe_keyspace(name).await.unwrap().keyspace.unwrap();
        let mode = i32::from(if mode == Standby && old.is_crdt() { ReadOnly } else { mode });
        let keyspaces = vec![old.version()];
        let request = SetModeRequest { keyspaces, mode, replace: true, ..Default::default() };
        client.set_mode(request).await.unwrap();
    }
    client.describe_keyspace(PLAIN).await.unwrap().keyspace.unwrap().version()
}

async fn revoke_all(root: &Client) {
    let roles = ChangeRoles { user: "ada".into(), add: vec![], remove: vec!["root".into()] };
    root.change_auth(Change::ChangeRoles(roles)).await.unwrap();
}

/// Lets `time` pass, without counting the periods in which a busy machine stalls the node.
async fn outlast(caller: &Caller, time: Duration) {
    const STEPS: u32 = 10;
    let info = probes::of(Method::GetInfo, &Input::default()).remove(0);
    for _ in 0..STEPS {
        caller.send(&info).await;
        tokio::time::sleep(time / STEPS).await;
    }
}

/// The requests that depend on the difference between two inputs.
fn changed(before: &Input, after: &Input) -> Vec<Probe> {
    let before = probes::all(before);
    probes::all(after).into_iter().filter(|it| !before.contains(it)).collect()
}

/// Collects all violations, so that one run names every method that lacks a guard.
#[derive(Default)]
struct Findings(Vec<String>);

impl Findings {
    /// Expects a refusal for one of the `reasons`, or success if there are none.
    fn expect(&mut self, guard: &str, probe: &Probe, found: Option<Failure>, reasons: &[Reason]) {
        if !found.as_ref().map_or(reasons.is_empty(), |it| reasons.contains(&it.reason())) {
            let found = found.map(|it| (it.reason(), it.message));
            self.add(probe, &format!("{guard}: {found:?} instead of {reasons:?}"));
        }
    }

    fn add(&mut self, probe: &Probe, finding: &str) {
        self.0.push(format!("{:?} ({:?}): {finding}", probe.method, probe.effect));
    }

    #[track_caller]
    fn assert_none(self) {
        assert!(self.0.is_empty(), "{}", self.0.join("\n"));
    }
}

#[test]
fn no_method_that_touches_keys_is_exempt() {
    for Probe { method, effect, .. } in probes::all(&Input::default()) {
        let is_keyed = !matches!(method.class(), MethodClass::MetaWrite | MethodClass::Idempotent);
        // A Cancel settles an earlier write, whatever has happened since.
        assert!(effect != Other || !is_keyed || method == Method::Cancel, "{method:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn modes_and_the_quota_apply_to_every_method() {
    let cluster = start(1).await;
    let mut input = create_keyspaces(&cluster, "--max-bytes 8KiB").await;
    let (client, caller) = (cluster.client(), Caller::new(&cluster, 1));
    let mut findings = Findings::default();
    for (mode, allowed) in [
        (Restoring, &[Imports][..]),
        (Standby, &[Imports, Reads]),
        (ReadOnly, &[Reads, Renews]),
        (Active, &[Reads, Renews, Adds, Removes]),
    ] {
        input.plain = set_mode(&client, mode).await;
        for probe in probes::all(&input).iter().filter(|it| it.effect != Other) {
            let reason = (!allowed.contains(&probe.effect)).then_some(Reason::WrongMode);
            findings.expect(mode.name(), probe, caller.send(probe).await, reason.as_slice());
        }
    }

    let (key, value) = ("large".into(), vec![0; VALUE_BYTES_MAX].into());
    let large = Input { key, value, ..input.clone() };
    for method in [Method::Put, Method::Append, Method::Update, Method::EtcdPut] {
        assert_eq!(caller.send(&probes::of(method, &large)[0]).await, None);
    }
    let counter = "c".repeat(1_000);
    kvctl(&cluster, &format!("-k {BOUNDED} incr {counter}"), 0);
    kvctl(&cluster, &format!("keyspace alter {BOUNDED} --max-bytes 500B"), 0);
    map_where(&cluster, "the keyspaces are full", |map| {
        KEYSPACES.iter().all(|(name, _)| map.keyspace_named(name).unwrap().over_quota)
    })
    .await;
    input.key = "new".into();
    for probe in probes::all(&input).iter().filter(|it| ![Other, Imports].contains(&it.effect)) {
        let reason = (probe.effect == Adds).then_some(Reason::Quota);
        findings.expect("quota", probe, caller.send(probe).await, reason.as_slice());
    }
    // A bounded counter is erased only after its seal.
    for (key, reasons) in [("absent".to_owned(), &[Reason::Quota][..]), (counter, &[])] {
        let (keyspace, key) = (BOUNDED.into(), key.into());
        let seal = quorate_proto::v1::SealRequest { keyspace, key, ..Default::default() };
        let probe = Probe { method: Method::Seal, effect: Removes, message: seal.encode_to_vec() };
        findings.expect("quota of counters", &probe, caller.send(&probe).await, reasons);
    }
    findings.assert_none();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn limits_apply_to_every_method() {
    let cluster = start(1).await;
    let input = create_keyspaces(&cluster, "").await;
    let ((root, ada), mut findings) = (enable_auth(&cluster, 1).await, Findings::default());

    let long = Input { key: vec![b'k'; KEY_BYTES_MAX + 1].into(), ..input.clone() };
    let is_etcd = |probe: &Probe| probe.method.service() == "Etcd";
    // In the etcd API, any other key is the bound of a range.
    for probe in changed(&input, &long).iter().filter(|it| !is_etcd(it) || it.effect == Adds) {
        findings.expect("key", probe, ada.send(probe).await, &[Reason::BadKey, Reason::TooLarge]);
    }
    // An import has values that another cluster has accepted.
    let limit_of = |probe: &Probe| match probe.effect {
        Imports => VALUE_BYTES_CEILING,
        _ if is_etcd(probe) => quorate_proto::etcd::REQUEST_BYTES_MAX,
        _ => VALUE_BYTES_MAX,
    };
    let with_value = |bytes| Input { value: vec![0; bytes].into(), ..input.clone() };
    for small in changed(&input, &with_value(0)) {
        let large = probes::of(small.method, &with_value(limit_of(&small) + 1));
        let probe = large.iter().find(|it| it.effect == small.effect).unwrap();
        let reasons = [Reason::BadValue, Reason::TooLarge];
        findings.expect("value", probe, ada.send(probe).await, &reasons);
    }
    for mut probe in probes::all(&input) {
        prost::encoding::bytes::encode(1_000, &vec![0u8; DECODE_BYTES_MAX], &mut probe.message);
        findings.expect("request", &probe, ada.send(&probe).await, &[Reason::TooLarge]);
    }

    let limits = Some(PrincipalLimits { bytes_per_second: 1, ..Default::default() });
    root.change_auth(Change::SetLimits(SetLimits { user: "ada".into(), limits })).await.unwrap();
    // This uses up the limit for an hour.
    ada.send(&probes::of(Method::Get, &long)[0]).await;
    let mut probes = probes::all(&input);
    probes.retain(|it| AccessRule::of(it.method).access != Access::Password);
    for (probe, found) in probes.iter().zip(join_all(probes.iter().map(|it| ada.send(it))).await) {
        let reason = (probe.effect != Renews).then_some(Reason::Overloaded);
        findings.expect("rate", probe, found, reason.as_slice());
    }
    findings.assert_none();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn every_method_responds_by_its_deadline_without_a_majority() {
    const DEADLINE: Duration = Duration::from_millis(200);
    let cluster = start(3).await;
    let (input, mut findings) = (create_keyspaces(&cluster, "").await, Findings::default());
    let mut probes = probes::all(&Input { wait: Some(HOUR), ..input.clone() });
    // Hashing a password waits for no other node, but is slow in a debug build.
    probes.retain(|it| AccessRule::of(it.method).access != Access::Password);
    // Each node leads some of the shards, and follows the others.
    for node in cluster.ids() {
        let mut caller = Caller::new(&cluster, node);
        wait_readable(&caller, &input).await;
        caller.timeout = Some(DEADLINE);
        let others = || cluster.ids().into_iter().filter(|id| *id != node);
        others().for_each(|id| cluster.pause(id));
        let paused = Instant::now();
        // Until cached answers have expired, and the node has noticed the failure.
        while paused.elapsed() < Duration::from_secs(3) {
            let late = outlast(&caller, 4 * DEADLINE).shared();
            let timed = probes.iter().map(|it| select(Box::pin(caller.send(it)), late.clone()));
            let results = probes.iter().zip(join_all(timed).await);
            for (probe, _) in results.filter(|it| matches!(it.1, Either::Right(_))) {
                findings.add(probe, &format!("node {node} missed the deadline"));
            }
        }
        others().for_each(|id| cluster.resume(id));
    }
    findings.assert_none();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_revocation_ends_every_wait_for_other_clients() {
    let cluster = start(1).await;
    let input = create_keyspaces(&cluster, "").await;
    let plain = cluster.client().keyspace(PLAIN);
    plain.lock("lock/key", plain.grant_lease(HOUR).await.unwrap().id).await.unwrap();
    let ((root, mut ada), mut findings) = (enable_auth(&cluster, 1).await, Findings::default());
    ada.follows = true;
    let mut probes = changed(&input, &Input { wait: Some(HOUR), ..input.clone() });
    probes.extend(probes::all(&input).into_iter().filter(|it| is_watch(it.method)));
    for method in Method::ALL.iter().filter(|it| it.class() == MethodClass::LongPoll) {
        assert!(probes.iter().any(|it| it.method == *method), "{method:?} does not wait");
    }
    let holder = probes.iter().find(|it| it.method == Method::EtcdLock).unwrap();
    assert_eq!(ada.send(holder).await, None);
    let mut waits = pin!(join_all(probes.iter().map(|it| ada.send(it))));
    timeout(Duration::from_secs(1), &mut waits).await.expect_err("they wait");
    revoke_all(&root).await;
    let ended = timeout(Duration::from_secs(15), waits).await.expect("all end before the deadline");
    for (probe, found) in probes.iter().zip(ended) {
        findings.expect("revocation", probe, found, &[Reason::PermissionDenied]);
    }
    findings.assert_none();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn no_read_that_waits_for_its_shard_is_served_after_a_revocation() {
    let cluster = start(3).await;
    let gateway = cluster.leader(0).await;
    let host = gateway % 3 + 1;
    kvctl(&cluster, &format!("node label {host} role=host"), 0);
    let input = create_keyspaces(&cluster, "--replicas 1 --place role=host").await;
    let (root, mut ada) = enable_auth(&cluster, gateway).await;
    ada.follows = true;
    let mut probes = probes::all(&input);
    probes.retain(|it| it.effect == Reads);

    cluster.pause(host);
    let ada = &ada;
    let mut reads: FuturesUnordered<_> =
        probes.iter().map(|it| async move { (it, ada.send(it).await) }).collect();
    let mut findings = Findings::default();
    while let Ok(Some((probe, found))) = timeout(Duration::from_millis(300), reads.next()).await {
        findings.add(probe, &format!("did not wait for its shard: {found:?}"));
    }
    let who_am_i = probes::of(Method::WhoAmI, &input).remove(0);
    tokio::join!(revoke_all(&root), async {
        until_async("the gateway knows", TIMEOUT, || ada.send(&who_am_i)).await;
        cluster.resume(host);
    });
    while let Some((probe, found)) = timeout(TIMEOUT, reads.next()).await.unwrap() {
        // On a slow machine, it may have given up on the shard instead.
        if found.is_none() {
            findings.add(probe, "served");
        }
    }
    findings.assert_none();
}
