//! The guarantees of each read level, on every node, under partitions and pauses.

use std::assert_matches;
use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use quorate_proto::v1::{
    GetRequest, GetResponse, PutRequest, PutResponse, ReadLevel, ReadOptions, Reason, Receipt,
    SessionToken,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::{RPC_TIMEOUT, at, failure, key_in, seen, within, within_age};
use quorate_tests::{Cluster, ClusterOptions, Network, until, until_async};
use tonic::{Code, Status};

async fn get(
    cluster: &Cluster,
    id: u64,
    key: &str,
    read: Option<ReadOptions>,
    timeout: Duration,
) -> Result<GetResponse, Status> {
    let request = GetRequest { key: key.to_owned().into(), read, ..GetRequest::default() };
    cluster.kv(id).get(within(timeout, request)).await.map(|answer| answer.into_inner())
}

async fn put(cluster: &Cluster, id: u64, key: &str, value: &str) -> PutResponse {
    let request = PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..PutRequest::default()
    };
    let answer = cluster.kv(id).put(within(RPC_TIMEOUT, request)).await;
    answer.unwrap_or_else(|status| panic!("node {id} takes a put: {status}")).into_inner()
}

fn receipt(answer: &GetResponse) -> &Receipt {
    answer.receipt.as_ref().expect("every answer has a receipt")
}

/// The greatest possible age of an answer.
fn age(receipt: &Receipt) -> Duration {
    let age = receipt.age_bound.expect("the age is known");
    age.try_into().expect("no age is below zero")
}

/// Waits until a node's replica knows how old its state is, which takes two heartbeats.
async fn learn_age(cluster: &Cluster, id: u64, key: &str) {
    until_async("the replica learns how old its state is", TIMEOUT, || async {
        let stale = get(cluster, id, key, at(ReadLevel::Stale), RPC_TIMEOUT).await.ok()?;
        receipt(&stale).age_bound
    })
    .await;
}

/// The index that a node's replica of a shard has applied.
async fn applied(cluster: &Cluster, id: u64, shard: u64) -> u64 {
    let status = cluster.status(id).await.expect("the node answers");
    let replica = status.replicas.iter().find(|replica| replica.shard == shard);
    replica.expect("the node holds a replica").applied
}

/// Some node that does not lead the shard.
async fn follower(cluster: &Cluster, shard: u64) -> u64 {
    let leader = cluster.leader(shard).await;
    cluster.ids().into_iter().find(|id| *id != leader).expect("there are others")
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_follower_cut_off_answers_stale_truthfully_and_refuses_linearizable() {
    let options =
        ClusterOptions { shards: 2, network: Network::Proxies, ..ClusterOptions::default() };
    let cluster = Cluster::start(options).await;
    let key = key_in(1, 2, "cut");
    put(&cluster, 1, &key, "old").await;
    cluster.wait_converged().await;
    let lonely = follower(&cluster, 1).await;
    let others: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != lonely).collect();
    learn_age(&cluster, lonely, &key).await;
    cluster.isolate(lonely);

    // At first it still believes in its leader, and cannot have it confirmed.
    let limit = Duration::from_secs(4);
    let early = GetRequest { key: key.clone().into(), ..GetRequest::default() };
    let mut early = within(limit, early);
    early.metadata_mut().insert("x-request-id", "too\tearly".parse().expect("ascii"));
    let early = cluster.kv(lonely).get(early).await.expect_err("no quorum confirms it");
    until("a slow call is logged with its id and its stages", TIMEOUT, || {
        let log = cluster.log(lonely);
        let is_of_call = |line: &str| line.contains(r"too\\u0009early");
        log.lines().any(|line| is_of_call(line) && line.contains(r#""stages":"["#)).then_some(())
    });
    let early = failure(&early);
    assert_matches!(early.reason(), Reason::NoLeader | Reason::ReadTimeout, "{early:?}");

    // The others go on without it.
    let newer = cluster.client_of(&others).put(key.clone(), "new").await.expect("a quorum is left");
    let overwritten = Instant::now();
    assert!(newer.applied);

    until_async("the lonely node knows that it hears no leader", TIMEOUT, || async {
        let status = cluster.status(lonely).await?;
        let replica = status.replicas.iter().find(|replica| replica.shard == 1)?;
        (replica.leader_node_id == 0).then_some(())
    })
    .await;
    for _ in 0..3 {
        let asked = Instant::now();
        let stale = get(&cluster, lonely, &key, at(ReadLevel::Stale), limit).await;
        let stale = stale.expect("a stale read always answers");
        assert_eq!(stale.value, "old");
        let receipt = receipt(&stale);
        assert_eq!((receipt.level(), receipt.node_id), (ReadLevel::Stale, lonely));
        assert_eq!(receipt.shard, 1);
        // It knows how long it has heard nothing.
        assert!(age(receipt) >= overwritten.elapsed() - asked.elapsed(), "{receipt:?}");
        let holds = applied(&cluster, lonely, 1).await;
        assert!(receipt.index <= holds, "index {} of {holds} applied", receipt.index);
        assert!(receipt.index >= stale.revision && receipt.index < newer.revision, "{receipt:?}");

        let refused = get(&cluster, lonely, &key, None, limit).await.expect_err("linearizable");
        assert_eq!(refused.code(), Code::Unavailable, "{refused:?}");
        let refused = failure(&refused);
        assert_eq!((refused.reason(), refused.shard), (Reason::NoLeader, 1), "{refused:?}");
        assert!(refused.message.contains("shard 1"), "{}", refused.message);
    }
    // A read of a bounded age is served here while the state is young enough, and refused then.
    let hour = Duration::from_secs(3_600);
    let bounded =
        get(&cluster, lonely, &key, within_age(hour), limit).await.expect("it is younger");
    let of = receipt(&bounded);
    assert_eq!(
        (&bounded.value[..], of.node_id, of.level()),
        (&b"old"[..], lonely, ReadLevel::Bounded)
    );
    assert!(age(of) <= hour, "{of:?}");
    let moment = Duration::from_millis(500);
    let refused = get(&cluster, lonely, &key, within_age(moment), limit).await.expect_err("older");
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused:?}");
    assert_eq!(failure(&refused).reason(), Reason::TooStale, "{refused:?}");
    // A session read of what was seen here is served here; one of more cannot be, and says so.
    let own = get(&cluster, lonely, &key, at(ReadLevel::Stale), limit).await.expect("stale");
    let own = get(&cluster, lonely, &key, seen(own.token), limit).await.expect("what it holds");
    assert_eq!((&own.value[..], receipt(&own).node_id), (&b"old"[..], lonely));
    let ahead = get(&cluster, lonely, &key, seen(newer.token.clone()), limit).await;
    let ahead = failure(&ahead.expect_err("it never saw the newer write"));
    assert_matches!(ahead.reason(), Reason::NoLeader | Reason::ReadTimeout, "{ahead:?}");

    cluster.reconnect(lonely);
    cluster.wait_ready().await;
    let again =
        get(&cluster, lonely, &key, None, RPC_TIMEOUT).await.expect("it hears the others again");
    assert_eq!((&again.value[..], receipt(&again).node_id), (&b"new"[..], lonely));
    let own = get(&cluster, lonely, &key, seen(newer.token), RPC_TIMEOUT)
        .await
        .expect("it has caught up");
    assert_eq!((&own.value[..], receipt(&own).node_id), (&b"new"[..], lonely));
}

/// The bytes that wait unread in the sockets of a listening port, by the kernel's table.
fn unread(port: u16) -> u64 {
    let table = fs::read_to_string("/proc/net/tcp").expect("the kernel's table of sockets");
    let local = format!(":{port:04X}");
    let established = |line: &&str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        fields[1].ends_with(&local) && fields[3] == "01"
    };
    let waiting = table.lines().skip(1).filter(established).filter_map(|line| {
        let queues = line.split_whitespace().nth(4)?;
        u64::from_str_radix(queues.split_once(':')?.1, 16).ok()
    });
    waiting.sum()
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_paused_leader_never_answers_what_was_overwritten_meanwhile() {
    pause_leaders(ReadLevel::Linearizable, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_paused_leader_has_no_lease_when_it_continues() {
    pause_leaders(ReadLevel::Lease, &["--lease-reads"]).await;
}

async fn pause_leaders(level: ReadLevel, arguments: &[&str]) {
    const ROUNDS: u32 = 6;
    let cluster = Cluster::start(ClusterOptions::of(3, 1, arguments)).await;
    let key = key_in(1, 1, "pause");
    put(&cluster, 1, &key, "0").await;
    let mut answered = 0;
    for round in 1..=ROUNDS {
        let leader = cluster.leader(1).await;
        let others: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
        let port = cluster.endpoint(leader);
        let port = port.rsplit(':').next().and_then(|port| port.parse().ok());
        let port: u16 = port.expect("an endpoint ends with a port");
        // The connection stands before the pause: a paused process completes no handshake of
        // HTTP/2.
        let mut paused = cluster.kv(leader);
        let ask =
            || GetRequest { key: key.clone().into(), read: at(level), ..GetRequest::default() };
        paused.get(ask()).await.expect("the leader answers");

        cluster.pause(leader);
        let before = unread(port);
        let waiting: Vec<_> = (0..4)
            .map(|_| {
                let mut paused = paused.clone();
                let request = within(Duration::from_secs(25), ask());
                tokio::spawn(async move { paused.get(request).await })
            })
            .collect();
        until("the reads lie in the socket of the paused leader", TIMEOUT, || {
            (unread(port) > before + 40).then_some(())
        });
        let value = round.to_string();
        let client = cluster.client_of(&others);
        let written = client.put(key.clone(), value.clone());
        let written = written.timeout(Duration::from_secs(20)).await.expect("the others go on");
        assert!(written.applied);
        assert!(waiting.iter().all(|read| !read.is_finished()), "a paused node answers nothing");
        cluster.resume(leader);
        for read in waiting {
            match read.await.expect("the read does not panic") {
                Ok(answer) => {
                    let answer = answer.into_inner();
                    assert_eq!(answer.value, value, "round {round}: {:?}", answer.receipt);
                    assert!(receipt(&answer).index >= written.revision, "{:?}", answer.receipt);
                    answered += 1;
                }
                Err(status) => {
                    let failure = failure(&status);
                    let fair = matches!(failure.reason(), Reason::NoLeader | Reason::ReadTimeout);
                    assert!(fair, "round {round}: {failure:?}");
                }
            }
        }
        cluster.wait_ready().await;
    }
    assert!(answered > 0, "no round ended with an answer, so none could have been wrong");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_session_sees_its_own_write_at_a_follower_that_is_held_back() {
    let options =
        ClusterOptions { shards: 2, network: Network::Proxies, ..ClusterOptions::default() };
    let cluster = Cluster::start(options).await;
    let key = key_in(2, 2, "held");
    put(&cluster, 1, &key, "old").await;
    cluster.wait_converged().await;
    let behind = follower(&cluster, 2).await;
    let others: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != behind).collect();
    cluster.block_inbound(behind);
    let written = cluster.client_of(&others).put(key.clone(), "new").await.expect("acknowledged");
    for _ in 0..3 {
        let limit = Duration::from_secs(3);
        let own = get(&cluster, behind, &key, seen(written.token.clone()), limit).await;
        let own = own.expect("a session sees its own write, from any node");
        assert_eq!((&own.value[..], own.revision), (&b"new"[..], written.revision));
        let from = receipt(&own);
        assert_eq!(from.level(), ReadLevel::Session);
        assert!(others.contains(&from.node_id), "the replica here cannot have it: {from:?}");
        assert!(from.index >= written.revision, "{from:?}");
        let stale = get(&cluster, behind, &key, at(ReadLevel::Stale), limit).await;
        let stale = stale.expect("a stale read always answers");
        assert_eq!((&stale.value[..], receipt(&stale).node_id), (&b"old"[..], behind));
        assert!(receipt(&stale).index < written.revision);
    }
    cluster.reconnect(behind);
    until_async("the replica itself serves the session", TIMEOUT, || async {
        let own =
            get(&cluster, behind, &key, seen(written.token.clone()), RPC_TIMEOUT).await.ok()?;
        assert_eq!(own.value, "new", "whichever node serves it");
        (receipt(&own).node_id == behind).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_serves_every_level_of_every_shard_and_refuses_what_is_not_offered() {
    let cluster = Cluster::start(ClusterOptions { shards: 4, ..ClusterOptions::default() }).await;
    let history = cluster.client().map().await.expect("the map").history;
    let mut written = BTreeMap::new();
    for shard in 1..=4 {
        let key = key_in(shard, 4, "level");
        let answer = put(&cluster, 1 + shard % 3, &key, &format!("in {shard}")).await;
        written.insert(key, (shard, answer));
    }
    cluster.wait_converged().await;
    for id in cluster.ids() {
        for (key, (shard, put)) in &written {
            learn_age(&cluster, id, key).await;
            let levels = [
                None,
                at(ReadLevel::Lease),
                seen(put.token.clone()),
                at(ReadLevel::Session),
                within_age(RPC_TIMEOUT),
                at(ReadLevel::Stale),
            ];
            for read in levels {
                let wanted = read.as_ref().map_or(ReadLevel::Linearizable, ReadOptions::level);
                let got =
                    get(&cluster, id, key, read, RPC_TIMEOUT).await.expect("every node answers");
                assert!(got.found, "{key} at node {id}, {wanted:?}");
                assert_eq!(got.value, format!("in {shard}"));
                assert_eq!((got.revision, got.log_time), (put.revision, put.log_time));
                let receipt = receipt(&got);
                assert_eq!((receipt.level(), receipt.shard), (wanted, *shard));
                assert_eq!(receipt.node_id, id, "it holds a replica that can serve");
                assert!(receipt.index >= put.revision && receipt.term > 0, "{receipt:?}");
                assert!(receipt.map_epoch > 0 && receipt.history == history, "{receipt:?}");
                match wanted.row().needs_leader {
                    true => assert_eq!(receipt.age_bound, None, "it is of now"),
                    false => assert!(age(receipt) <= RPC_TIMEOUT, "{receipt:?}"),
                }
                let token = got.token.as_ref().expect("what was seen");
                assert_eq!((token.parts.len(), token.index_of(*shard)), (1, receipt.index));
            }
            let absent = get(&cluster, id, &format!("{{{key}}}none"), None, RPC_TIMEOUT).await;
            let absent = absent.expect("an absent key is an answer");
            assert!(!absent.found && absent.receipt.is_some() && absent.token.is_some());
        }
    }
    refusals(&cluster, &written).await;
}

/// What is refused of reads, and why, at the leader and at a follower.
async fn refusals(cluster: &Cluster, written: &BTreeMap<String, (u64, PutResponse)>) {
    let (key, (shard, put)) = written.first_key_value().expect("keys were written");
    let token = put.token.clone().expect("a token");
    let leader = cluster.leader(*shard).await;
    for id in [leader, cluster.ids().into_iter().find(|id| *id != leader).expect("others")] {
        let foreign = [
            SessionToken { cluster_id: vec![7; 16].into(), ..token.clone() },
            SessionToken { history: vec![7; 16].into(), ..token.clone() },
        ];
        for token in foreign {
            let refused =
                get(cluster, id, key, seen(Some(token)), RPC_TIMEOUT).await.expect_err("foreign");
            assert_eq!(refused.code(), Code::FailedPrecondition);
            assert_eq!(failure(&refused).reason(), Reason::TokenForeign);
        }
        let mut ahead = token.clone();
        ahead.parts[0].index += 1_000_000;
        let limit = Duration::from_secs(3);
        let refused = get(cluster, id, key, seen(Some(ahead)), limit).await.expect_err("ahead");
        assert_eq!(refused.code(), Code::FailedPrecondition, "node {id}: {refused:?}");
        assert_eq!(failure(&refused).reason(), Reason::TokenAhead);
        // An older map epoch in a token, and one that this node has not heard of, are no reason.
        for map_epoch in [0, 1_000_000] {
            let token = SessionToken { map_epoch, ..token.clone() };
            let got = get(cluster, id, key, seen(Some(token)), RPC_TIMEOUT)
                .await
                .expect("it may be read");
            assert_eq!(got.revision, put.revision);
        }
        let ageless = at(ReadLevel::Bounded);
        let refused =
            get(cluster, id, key, ageless, RPC_TIMEOUT).await.expect_err("how old may it be?");
        assert_eq!(refused.code(), Code::InvalidArgument);
        let refused = failure(&refused);
        let named = (refused.reason(), &refused.field[..]);
        assert_eq!(named, (Reason::BadLevel, "read.max_staleness"));
        let unknown = ReadOptions { level: 99, ..ReadOptions::default() };
        let refused =
            get(cluster, id, key, Some(unknown), RPC_TIMEOUT).await.expect_err("no such level");
        assert_eq!(refused.code(), Code::InvalidArgument);
        let refused = failure(&refused);
        assert_eq!((refused.reason(), &refused.field[..]), (Reason::BadLevel, "read.level"));
    }
}
