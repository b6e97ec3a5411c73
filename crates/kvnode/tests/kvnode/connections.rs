//! Tests of the connection limit on a real node: excess sockets must not lock clients out.

use std::process::{Command, Stdio};

use quorate_proto::raft::v1::peer_client::PeerClient;
use quorate_proto::raft::v1::{AskRequest, AskResponse, Proof};
use quorate_proto::secret::{self, ClusterSecret, PEER_LABEL};
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::{GetInfoRequest, GetStatusRequest, PutRequest};
use quorate_testkit::ports::lease_until_exit;
use quorate_testkit::process::Process;
use quorate_testkit::slots;
use quorate_testkit::wait::until_async;
use tonic::transport::Channel;

use crate::support::{KVNODE, TIMEOUT, channel, listening, output, raise_file_limit, start};

fn question() -> AskRequest {
    AskRequest { nonce: vec![1; 32].into(), ..AskRequest::default() }
}

/// Sends a peer request with proof of the secret, as specified in `raft.proto`.
async fn ask_with_proof(channel: &Channel, secret: &ClusterSecret) -> AskResponse {
    let question = question();
    let (questions, receiver) = tokio::sync::mpsc::channel(2);
    questions.send(question.clone()).await.unwrap();
    let mut peer = PeerClient::new(channel.clone());
    let answers = peer.ask(tokio_stream::wrappers::ReceiverStream::new(receiver)).await;
    let mut answers = answers.unwrap().into_inner();
    let challenge = answers.message().await.unwrap().unwrap().challenge.unwrap();
    let mut parts = b"caller\0".to_vec();
    parts.extend_from_slice(&question.nonce);
    parts.extend_from_slice(&challenge.nonce);
    parts.extend_from_slice(b"ask\0");
    // Its five fields are 0 or empty: three numbers of 8 bytes, and two of no length.
    for length in [8_u64, 0, 8, 0, 8] {
        parts.extend_from_slice(&length.to_be_bytes());
        parts.resize(parts.len() + usize::try_from(length).unwrap(), 0);
    }
    let proof = secret::mac(&secret.derive(PEER_LABEL), &[&parts]).to_vec().into();
    let proof = Some(Proof { proof });
    questions.send(AskRequest { proof, ..AskRequest::default() }).await.unwrap();
    answers.message().await.expect("the proof is right").unwrap()
}

/// Returns the open-file limit that these arguments require, parsed from the startup error.
fn files_needed(arguments: &[String]) -> u64 {
    let limited = ["-c", "ulimit -n 100; exec \"$@\"", "sh", KVNODE];
    let (_, _, sentence) = output(Command::new("sh").args(limited).args(arguments));
    let (_, rest) = sentence.split_once(" needs ").unwrap_or_else(|| panic!("{sentence}"));
    rest.split_once(';').unwrap().0.parse().unwrap()
}

#[tokio::test]
async fn every_place_may_be_taken_within_the_limit_of_files() {
    raise_file_limit();
    let home = tempfile::tempdir().unwrap();
    slots::reserve(1);
    let [address, nodes, metrics] = [(); 3].map(|()| lease_until_exit());
    let arguments = [
        "start".to_owned(),
        "--max-connections=5".to_owned(),
        "--shards=1".to_owned(),
        format!("--listen={address}"),
        format!("--peer-listen={nodes}"),
        format!("--metrics-listen={metrics}"),
        format!("--data-dir={}", home.path().join("data").display()),
    ];
    let limit = format!("ulimit -n {}; exec \"$@\"", files_needed(&arguments));
    let log = std::fs::File::create(home.path().join("log")).unwrap();
    let mut command = Command::new("sh");
    command.args(["-c", &limit, "sh", KVNODE]).args(&arguments).stderr(log);
    let _node = Process::spawn(&mut command).unwrap();
    let mut kv = KvClient::new(listening(&address).await);
    // Too large for a page of the tree: each is a file of its own.
    let put = |number: u32| PutRequest {
        key: format!("k{number}").into(),
        value: vec![7; 600_000].into(),
        ..PutRequest::default()
    };
    until_async("the node serves", TIMEOUT, || async { kv.clone().put(put(0)).await.ok() }).await;

    let mut sockets = Vec::new();
    for _ in 0..100 {
        sockets.push(tokio::net::TcpStream::connect(&metrics).await.unwrap());
    }
    let secret = std::fs::read_to_string(home.path().join("data").join("secret")).unwrap();
    let secret = ClusterSecret::parse(&secret).unwrap();
    let mut peers = Vec::new();
    for _ in 0..192 {
        let peer = channel(&nodes).await.unwrap();
        let answer = ask_with_proof(&peer, &secret).await;
        assert_eq!(answer.node_id, 1, "{answer:?}");
        peers.push(peer);
    }
    for listener in [&address, &nodes] {
        for _ in 0..256 {
            sockets.push(tokio::net::TcpStream::connect(listener).await.unwrap());
        }
    }
    for number in 1..20 {
        kv.put(put(number)).await.unwrap();
    }
    let said = std::fs::read_to_string(home.path().join("log")).unwrap();
    assert!(!said.contains("Too many open files"), "{said}");
}

#[tokio::test]
async fn more_connections_than_the_limit_keep_neither_clients_nor_peers_out() {
    raise_file_limit();
    let home = tempfile::tempdir().unwrap();
    let [address, peers] = [(); 2].map(|()| lease_until_exit());
    let mut command = start(&home.path().join("data"), &address);
    command.args(["--max-connections=5", "--shards=1", "--peer-listen", &peers]);
    let _node = Process::spawn(command.stderr(Stdio::null())).unwrap();
    listening(&address).await;

    let mut idle = Vec::new();
    for _ in 0..300 {
        idle.push(tokio::net::TcpStream::connect(&address).await.unwrap());
    }
    // Each client sends one request and stays connected. The longest-idle ones are evicted.
    let mut clients = Vec::new();
    for _ in 0..20 {
        let channel = channel(&address).await.unwrap();
        let mut client = ClusterClient::new(channel);
        client.get_info(GetInfoRequest::default()).await.unwrap();
        clients.push(client);
    }
    for client in &mut clients {
        client.get_info(GetInfoRequest::default()).await.expect("it connects anew");
    }
    // The client listener does not offer the peer services.
    let mut wrong = PeerClient::new(channel(&address).await.unwrap());
    let refused = wrong.ask(tokio_stream::once(question())).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::Unimplemented, "{refused:?}");
    // The peer listener has its own limit, and challenges the caller.
    for _ in 0..300 {
        idle.push(tokio::net::TcpStream::connect(&peers).await.unwrap());
    }
    let mut peer = PeerClient::new(channel(&peers).await.expect("a peer can connect"));
    let mut answers = peer.ask(tokio_stream::once(question())).await.unwrap().into_inner();
    let first = answers.message().await.unwrap().unwrap();
    assert!(first.challenge.is_some() && first.node_id == 0, "{first:?}");
}

/// As the clients of a Kubernetes API server do, after a restart of the node.
#[tokio::test]
async fn clients_that_connect_together_and_write_later_keep_their_connections() {
    raise_file_limit();
    let (home, address) = (tempfile::tempdir().unwrap(), lease_until_exit());
    let mut command = start(&home.path().join("data"), &address);
    let _node = Process::spawn(command.arg("--shards=1").stderr(Stdio::null())).unwrap();
    let put = || PutRequest { key: "k".into(), ..PutRequest::default() };
    let kv = KvClient::new(listening(&address).await);
    until_async("the node serves", TIMEOUT, || async { kv.clone().put(put()).await.ok() }).await;

    let mut clients = Vec::new();
    for _ in 0..600 {
        clients.push(KvClient::new(channel(&address).await.unwrap()));
    }
    futures::future::try_join_all(clients.iter_mut().map(|it| it.put(put()))).await.unwrap();
    // A channel would reconnect unnoticed, but the node reports each connection that it closes.
    let mut cluster = ClusterClient::new(listening(&address).await);
    let status = cluster.get_status(GetStatusRequest::default()).await.unwrap().into_inner();
    assert!(!status.warnings.concat().contains("refuses"), "{:?}", status.warnings);
}
