//! Certificate rotation, expiry and revocation, and enabling TLS on a running cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use quorate_checker::Verdict;
use quorate_harness::faults::FaultKind;
use quorate_harness::progress::Progress;
use quorate_harness::run::{Plan, run};
use quorate_harness::workload::Workload;
use quorate_proto::ids::{ClusterId, Incarnation};
use quorate_proto::raft::v1::AskRequest;
use quorate_proto::secret::ClusterSecret;
use quorate_raft::{
    Envelope, GroupId, Index, LogId, Membership, NodeId, Replica, ReplicaId, ReplicationSession,
    SnapshotMeta, Term,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, ClusterOptions, Exit, until, until_async};
use quorate_tls::{Certificates, Dialer};
use quorate_transport::*;

use super::{HOUR, SHARDS, assert_has, kvctl, start};

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_user_of_a_prefix_loses_nothing_through_kills_and_new_authorities() {
    for workload in [Workload::Register, Workload::Scan] {
        let faults = vec![FaultKind::Rotate, FaultKind::KillLeader, FaultKind::KillAll];
        let plan =
            Plan { time: Duration::ZERO, ..Plan::new(workload, faults, quorate_tests::seed()) };
        let directory = tempfile::tempdir().expect("a directory for the history");
        let outcome = run(&plan, directory.path(), &Progress::new()).await.expect("a history");
        assert_eq!(
            outcome.report.verdict,
            Verdict::Valid,
            "{}\n{}",
            plan.command(),
            outcome.report
        );
    }
}

/// Why a node is not connected to another; `None` while it is.
async fn objection(cluster: &Cluster, id: u64, other: u64) -> Option<String> {
    let peers = cluster.status(id).await?.peers;
    peers.into_iter().find(|peer| peer.node_id == other && !peer.connected).map(|it| it.detail)
}

async fn until_objection(cluster: &Cluster, id: u64, other: u64, words: &str) {
    until_async(&format!("node {id} says {words:?} of node {other}"), TIMEOUT, || async {
        objection(cluster, id, other).await.filter(|said| said.contains(words))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_certificate_drops_no_connection_and_a_revoked_one_all() {
    let mut cluster = start(&[]).await;
    let admin = cluster.admin().expect("TLS");
    let before = cluster.ids().into_iter().map(|id| cluster.log(id).len()).collect::<Vec<_>>();
    cluster.certificates().renew_node(3, HOUR);
    until("the status warns", TIMEOUT, || {
        let said = kvctl(&cluster, &admin, "status", "", 0);
        said.contains("n3 has a certificate that expires at").then_some(())
    });
    for (id, before) in cluster.ids().into_iter().zip(before) {
        let log = cluster.log(id);
        assert!(!log[before..].contains("peer: connected"), "{log}");
    }

    cluster.certificates().revoke(cluster.certificates().of_node(3));
    // Its connections have the certificate before.
    assert_eq!(cluster.stop(3), Exit::Code(0));
    cluster.start_node(3);
    assert_eq!(cluster.wait_exit_within(3, TIMEOUT), Exit::Code(2));
    assert_has(&cluster.log(3), "would refuse the certificate of node 3: it is revoked");
    cluster.certificates().renew_node(3, 1_000 * HOUR);
    cluster.start_all().await;
    cluster.wait_converged().await;
    cluster.certificates().revoke(cluster.certificates().of_node(3));
    until_objection(&cluster, 1, 3, "it is revoked").await;
    until_objection(&cluster, 3, 1, "it is revoked").await;
    cluster.certificates().renew_node(3, 1_000 * HOUR);
    cluster.client().put("k", "v").await.expect("a put");
    cluster.wait_converged().await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_running_cluster_gets_tls_and_without_a_migration_no_node_joins_the_other_kind() {
    let mut cluster = Cluster::start(ClusterOptions::of(3, SHARDS, &[])).await;
    let plain = cluster.client();
    let writes = tokio::spawn({
        let plain = plain.clone();
        async move {
            loop {
                plain.increment("count", 1).timeout(TIMEOUT).await.expect("no write fails");
            }
        }
    });
    assert_eq!(cluster.stop(3), Exit::Code(0));
    cluster.secure();
    cluster.start_node(3);
    until_objection(&cluster, 3, 1, "it may have no TLS").await;
    until("node 3 refuses the others", TIMEOUT, || {
        cluster.log(3).contains("the caller has no TLS").then_some(())
    });
    let all_serve = async |cluster: &Cluster| {
        until_async("all nodes are ready and connected", TIMEOUT, || async {
            let nodes = cluster.client_with(None).status(Duration::from_secs(1)).await;
            let statuses = nodes.iter().filter_map(|node| node.status.as_ref().ok());
            let well = statuses.filter(|it| it.ready && it.peers.iter().all(|peer| peer.connected));
            (well.count() == 3).then_some(())
        })
        .await;
    };
    let until_time =
        |after| humantime::format_rfc3339_seconds(SystemTime::now() + after).to_string();
    for id in [3, 2, 1] {
        assert_eq!(cluster.stop(id), Exit::Code(0));
        cluster.start_node_with(id, &["--tls-migrate", &until_time(HOUR)]);
        all_serve(&cluster).await;
    }
    assert!(!writes.is_finished(), "a write has failed");
    writes.abort();
    assert_has(&String::from_utf8_lossy(&cluster.kvctl(&["status"]).stdout), "without TLS until");

    // The end of the time ends the connections without TLS, and no others.
    assert_eq!(cluster.stop(1), Exit::Code(0));
    cluster.start_node_with(1, &["--tls-migrate", &until_time(Duration::from_secs(3))]);
    let channel = Cluster::channel_to(&cluster.endpoint(1), None);
    until_async("node 1 needs TLS", TIMEOUT, || async {
        let mut node = quorate_proto::v1::cluster_client::ClusterClient::new(channel.clone());
        let answer = node.get_info(quorate_proto::v1::GetInfoRequest::default()).await;
        answer.err().filter(|status| status.message().contains("needs TLS"))
    })
    .await;
    cluster.client().put("k", "v").await.expect("a put with TLS");
    cluster.wait_converged().await;
}

/// A process that takes nothing from its peers.
struct Deaf;

impl Inbound for Deaf {
    fn log_sequence(&self) -> u64 {
        1 << 40
    }
    fn rolled_back(&self, _: &str) {}
    fn deliver(&self, _: NodeId, _: LinkKind, _: Vec<Envelope>) {}
    fn bulk_backpressure(&self) -> Option<BoxFuture<'static, ()>> {
        None
    }
    fn bulk_dropped(&self, _: GroupId, _: ReplicaId) {}
    fn peer_connected(&self, _: NodeId, _: PeerHello) {}
    fn peer_exited(&self, _: NodeId) {}
    fn begin_snapshot(
        &self,
        _: NodeId,
        _: SnapshotHeader,
    ) -> Result<Box<dyn SnapshotSink>, String> {
        Err(String::new())
    }
}

impl SnapshotSource for Deaf {
    fn next_chunk(&mut self) -> Result<Option<bytes::Bytes>, String> {
        Ok(None)
    }
}

impl PeerMarkStore for Deaf {
    fn save(&self, _: &PeerMarkMap) {}
}

/// Who has taken over node 3 has the secret too.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn the_secret_and_the_certificate_of_one_node_do_not_speak_for_another() {
    let mut cluster = start(&[]).await;
    let map = cluster.client().map().await.expect("the map");
    cluster.kill(2);
    let secret = std::fs::read_to_string(cluster.secret_file()).expect("the secret");
    let stolen = Certificates::read(cluster.certificates().of_node(3)).expect("its files");
    let key = PeerCredentials::from_secret(&ClusterSecret::parse(&secret).expect("a secret"));
    let (key, address) = (key.with_dialer(Dialer::of_node(stolen, None)), cluster.peer_address(1));
    let question = |from_node| AskRequest { from_node, to_node: 1, ..AskRequest::default() };
    ask(&address, question(3), &key).await.expect("as itself it is answered");
    let refused = ask(&address, question(2), &key).await.expect_err("as another it is not");
    assert_has(&refused, "has the certificate of node 3");

    let incarnation = |at: usize| Incarnation::from_bytes(&map.nodes[at].incarnation).expect("one");
    let local = LocalNode {
        node: NodeId(2),
        incarnation: incarnation(1),
        boot_counter: 1 << 40,
        cluster_id: ClusterId::from_bytes(&map.cluster_id).expect("an id"),
        cluster_name: map.cluster_name.clone(),
        feature_level: quorate_proto::version::FEATURE_LEVEL,
        credentials: key,
    };
    let peers = BTreeMap::from([(NodeId(1), PeerTarget { address, incarnation: incarnation(0) })]);
    let memory = StoredPeerMarks { peer_marks: PeerMarkMap::new(), store: Arc::new(Deaf) };
    let config = TransportConfig::new("127.0.0.1:9", "127.0.0.1:9");
    let impostor =
        Transport::start(config, local, &peers, memory, Arc::new(Deaf)).expect("it runs");
    until_async("its Hello is refused", TIMEOUT, || async {
        let seen = impostor.peer(NodeId(1))?;
        assert!(!seen.connected, "node 1 has taken it for node 2");
        seen.detail.contains("has the certificate of node 3").then_some(())
    })
    .await;
    let replica = |id| Replica { id: ReplicaId(id), node: NodeId(id) };
    let (from, to, term) = (replica(2), replica(1), Term(1 << 20));
    let membership = Membership::of_voters([from]);
    let meta = SnapshotMeta { last: LogId::new(term, Index(1 << 20)), stamp: 1, membership };
    let session = ReplicationSession { term, counter: 1 };
    let header = SnapshotHeader { group: GroupId(0), from, to, term, session, meta };
    let turn = impostor.snapshot_permit(NodeId(1)).await.expect("node 1 is its peer");
    let refused = turn.send(&header, Deaf).await.expect_err("nor is its snapshot taken");
    assert_has(&refused.to_string(), "has the certificate of node 3");
    impostor.stop();
    // Nothing of what it said is held against the true one.
    cluster.start_all().await;
}
