//! One DNS name for several nodes. These tests replace the resolver, which is private.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorate_fake_cluster::{FakeCluster, Step};
use quorate_tls::issue::CertificateAuthority;
use quorate_tls::{Acceptor, Certificates};
use tokio::net::TcpStream;

use crate::client::Client;
use crate::config::ClientConfig;
use crate::pool::Pool;
use crate::seed::{LOOKUP_INTERVAL, Resolver, Seed};

const TIMEOUT: Duration = Duration::from_secs(15);

/// Resolves every name to these addresses, and fails if there are none.
#[derive(Debug)]
struct Records(Mutex<Vec<String>>);

impl Resolver for Records {
    fn lookup<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        let all: Vec<_> = self.0.lock().iter().map(|address| address.parse().unwrap()).collect();
        Box::pin(async {
            if all.is_empty() { Err(io::Error::other("no record")) } else { Ok(all) }
        })
    }
}

/// A name whose first address accepts connections and never answers, like a stopped process.
struct Name {
    config: ClientConfig,
    records: Arc<Records>,
    frozen: TcpListener,
}

impl Name {
    fn with(others: &[String]) -> Name {
        let frozen = TcpListener::bind("127.0.0.1:0").unwrap();
        let first = frozen.local_addr().unwrap();
        let config = ClientConfig::new([format!("localhost:{}", first.port())]).unwrap();
        let records = Records(Mutex::new([&[first.to_string()], others].concat()));
        Name { config: config.timeout(TIMEOUT), records: Arc::new(records), frozen }
    }

    fn client(&self, change: impl FnOnce(ClientConfig) -> ClientConfig) -> Client {
        Client::with_resolver(change(self.config.clone()), &self.records)
    }
}

/// A cluster whose nodes can only be reached through the given endpoints.
fn advertising(nodes: usize, address: fn(u64) -> String) -> FakeCluster {
    let fake = FakeCluster::start(nodes);
    for node in &mut fake.state().map.as_mut().unwrap().nodes {
        node.client_address = address(node.id);
    }
    fake
}

#[tokio::test]
async fn a_frozen_first_address_fails_no_call_in_any_mode() {
    let modes: [fn(ClientConfig) -> ClientConfig; 4] = [
        |config| config,
        ClientConfig::unary,
        |config| ClientConfig { sessions: false, ..config },
        ClientConfig::without_retries,
    ];
    for fake in [FakeCluster::start(2), advertising(2, |_| String::new())] {
        let name = Name::with(&fake.addresses);
        for mode in modes {
            name.client(mode).put("k", "v").await.unwrap();
            assert_eq!(name.client(mode).get("k").await.unwrap().value, "v");
        }
        name.client(|config| config).info().await.unwrap();
        name.client(|config| config).map().await.unwrap();
    }
}

#[tokio::test]
async fn status_has_one_row_for_each_node_behind_a_name() {
    let fake = FakeCluster::start(3);
    let name = Name::with(&fake.addresses[1..]);
    let frozen = name.frozen.local_addr().unwrap().to_string();
    fake.state().map.as_mut().unwrap().nodes[0].client_address = frozen;
    let rows = name.client(|config| config).status(Duration::from_secs(3)).await;
    let rows: Vec<_> = rows.iter().map(|row| (row.node_id, row.status.is_ok())).collect();
    assert_eq!(rows, [(Some(1), false), (Some(2), true), (Some(3), true)]);
}

#[tokio::test]
async fn a_name_at_which_nothing_answers_has_one_row() {
    let second = TcpListener::bind("127.0.0.1:0").unwrap();
    let name = Name::with(&[second.local_addr().unwrap().to_string()]);
    let rows = name.client(|config| config).status(Duration::from_millis(100)).await;
    let addresses: Vec<_> = rows.iter().map(|row| &row.address).collect();
    assert_eq!(addresses, [name.config.endpoints[0].address()]);
}

#[tokio::test]
async fn certificates_are_checked_against_the_name_at_each_address() {
    let (directory, end) = (tempfile::tempdir().unwrap(), SystemTime::now() + TIMEOUT * 100);
    let files =
        CertificateAuthority::create(directory.path(), end).unwrap().node(1, &[], end).unwrap();
    let acceptor = Acceptor::new(Some(Certificates::read(files.clone()).unwrap()), None);
    // The certificate is for `localhost`, but not for this address.
    let listener = tokio::net::TcpListener::bind("127.0.0.2:0").await.unwrap();
    let name = Name::with(&[listener.local_addr().unwrap().to_string()]);
    let fake = advertising(1, |_| String::new());
    tokio::spawn(async move {
        let (mut outer, _) = acceptor.accept(listener.accept().await?.0).await?;
        let mut inner = TcpStream::connect(&fake.addresses[0]).await?;
        tokio::io::copy_bidirectional(&mut outer, &mut inner).await.map(|_| drop(fake))
    });
    name.client(|config| config.tls(files, None).unwrap()).get("k").await.unwrap();
}

#[tokio::test]
async fn unreachable_nodes_leave_time_to_pass_over_a_frozen_endpoint() {
    let fake = advertising(5, |id| format!("not an address {id}"));
    fake.always(1, Step::Hang);
    let config = ClientConfig::new(&fake.addresses[..2]).unwrap().timeout(TIMEOUT);
    Client::new(config).get("k").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn addresses_follow_the_name_and_outlast_a_failed_lookup() {
    let Name { config, records, .. } = Name::with(&[]);
    let seed = Seed::new("localhost:1", Arc::new(Pool::new(&config)), records.clone());
    let after = async |ports: &[u16]| {
        *records.0.lock() = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        tokio::time::advance(LOOKUP_INTERVAL).await;
        seed.resolved();
        // Virtual time passes only when the lookup has ended.
        tokio::time::sleep(Duration::from_millis(1)).await;
        seed.resolved()
    };
    assert!(after(&[1, 1]).await.is_empty());
    assert!(after(&[1]).await.is_empty());
    assert_eq!(after(&[4]).await[0].address(), "127.0.0.1:4", "as after a switchover");
    let (old, new) = (after(&[1, 2]).await, after(&[2, 3]).await);
    assert!(Arc::ptr_eq(&old[1], &new[0]), "an address that stays keeps its connection");
    assert_eq!(Arc::strong_count(&old[0]), 1, "one that is gone is released");
    assert_eq!(after(&[]).await[1].address(), "127.0.0.1:3");
}
