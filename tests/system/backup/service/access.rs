//! The permissions and audit lines of the Backup service.

use quorate_proto::keyspace::STANDBY_HOLD;
use quorate_proto::v1::KeyspaceMode::Standby;
use quorate_proto::v1::{
    CutKeyspacesRequest, Grant, HoldRequest, ImportRequest, ImportRow, KeyspaceVersion,
    ListKeyspacesRequest, Reason, Right, ScanRequest, WatchRequest,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, ClusterOptions, until_async};

use super::calls::{Caller, checkpoint, cut, hold, mode};
use crate::backup::support::kvctl;

async fn user(cluster: &Cluster, name: &str, grants: Vec<Grant>) -> Caller {
    cluster.add_user(name, grants).await;
    Caller(Cluster::channel_to(&cluster.endpoint(1), Some(&cluster.certificates().of_user(name))))
}

fn import(keyspace: &KeyspaceVersion) -> ImportRequest {
    let rows = vec![ImportRow { key: "k".into(), ..Default::default() }];
    ImportRequest { keyspace: Some(keyspace.clone()), round: 1, rows, ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_method_needs_its_rights_and_routine_calls_are_not_audited() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(1, 1, &[]));
    let audit = cluster.directory().join("audit");
    cluster.secure();
    cluster.set_env(1, "QUORATE_AUDIT_DIR", audit.display().to_string());
    cluster.start_all().await;
    kvctl(&cluster, "keyspace create a --shards 1");
    kvctl(&cluster, "keyspace create votes --shards 1 --type counter");
    kvctl(&cluster, "-k votes incr yes 1");
    let of = Grant::of;
    let (write, operate) = (|| of(Right::Write).in_keyspace("a"), || of(Right::Cluster));
    let part = Grant::of_prefix(Right::Write, b"k").in_keyspace("a");
    let archivist = user(&cluster, "archivist", vec![of(Right::Backup)]).await;
    let keeper = user(&cluster, "keeper", vec![of(Right::Backup), operate(), write()]).await;
    let operator = user(&cluster, "operator", vec![operate(), of(Right::Write), part]).await;
    let writer = user(&cluster, "writer", vec![write()]).await;
    let reader = user(&cluster, "reader", vec![of(Right::Read).in_keyspace("votes")]).await;
    cluster.enable_auth().await;

    let version = keeper.set_mode("a", Standby).await.unwrap();
    keeper.call(hold(STANDBY_HOLD, &["a"])).await.unwrap();
    keeper.call(import(&version)).await.unwrap();
    let after = keeper.call(cut(&["a"])).await.unwrap().time;
    keeper.call(checkpoint(&version, 1)).await.unwrap();
    assert_eq!([writer.mirrors().await.len(), reader.mirrors().await.len()], [1, 0]);

    let listed = archivist.call(ListKeyspacesRequest::default()).await.unwrap().keyspaces;
    assert_eq!(listed.iter().map(|it| it.shards.len()).collect::<Vec<_>>(), [1; 3]);
    archivist.call(hold("nightly", &["default", "a", "votes"])).await.unwrap();
    let strict = CutKeyspacesRequest { strict: true, ..cut(&["default", "a"]) };
    let until = archivist.call(strict).await.unwrap().time;
    let watch = WatchRequest { keyspace: "a".into(), after, until, ..Default::default() };
    archivist.call(watch).await.unwrap();
    archivist.call(ScanRequest { keyspace: "a".into(), ..Default::default() }).await.unwrap();
    assert_eq!(archivist.export("votes").await.unwrap().rows[0].key, "yes");
    assert_eq!(archivist.call(cut(&["votes"])).await, Err(Reason::WrongKind));

    let denied = Some(Reason::PermissionDenied);
    for caller in [&archivist, &operator, &writer] {
        let release = HoldRequest { release: true, ..hold(STANDBY_HOLD, &["a"]) };
        assert_eq!(caller.call(release).await.err(), denied);
        assert_eq!(caller.call(mode(&version, Standby)).await.err(), denied);
        assert_eq!(caller.call(import(&version)).await.err(), denied);
        assert_eq!(caller.call(checkpoint(&version, 2)).await.err(), denied);
    }
    for caller in [&operator, &reader] {
        assert_eq!(caller.call(hold("h", &["a"])).await.err(), denied);
        assert_eq!(caller.call(cut(&["a"])).await.err(), denied);
        assert_eq!(caller.export("votes").await.err(), denied);
    }
    let disguised = KeyspaceVersion { name: "default".into(), ..version };
    assert_eq!(operator.call(import(&disguised)).await, Err(Reason::WrongMode));
    assert_eq!(operator.call(mode(&disguised, Standby)).await, Err(Reason::WrongMode));

    let log = until_async("a denied import is audited", TIMEOUT, || async {
        let log = std::fs::read_to_string(audit.join("audit-00000000000000000001.jsonl")).ok()?;
        let is_denial = |line: &str| line.contains("Import") && line.contains("PERMISSION_DENIED");
        log.lines().any(is_denial).then_some(log)
    })
    .await;
    let lines = log.lines().filter_map(|it| serde_json::from_str::<serde_json::Value>(it).ok());
    let about: Vec<_> =
        lines.filter(|it| it["principal"] == "keeper").map(|it| it["about"].clone()).collect();
    assert_eq!(about, ["mode standby, keyspaces [a]", "hold standby, keyspaces [a]", "rows 1"]);
}
