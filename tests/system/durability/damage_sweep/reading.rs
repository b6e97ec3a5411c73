//! Reads all keys through one node, and compares the results with the model.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt, stream};
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::{GetRequest, ScanRequest};
use quorate_tests::Cluster;
use quorate_tests::raw::within;
use tonic::Status;
use tonic::transport::Channel;

use super::losses::Losses;
use super::model::{CRDT, CRDT_KEYSPACE, Model, Stored, shard_of};

/// A read that times out is only repeated in the next round.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
const READERS: usize = 16;

type Found = Result<Option<Stored>, String>;

/// The results of reads, none of which was wrong.
#[derive(Default)]
pub struct Reading {
    /// The keys that could not be read, and why.
    pub failed: BTreeMap<String, String>,
    pub scan_failure: Option<String>,
    /// The keys that lack an acknowledged write, as the plan of a recovery allows.
    pub lost: BTreeSet<String>,
}

fn stored(value: Bytes, expires_at_ms: u64) -> Stored {
    Stored { value, has_ttl: expires_at_ms != 0 }
}

/// Gets the keys without retries. Once a shard is slow to fail, its other keys fail unread.
async fn get_all<'k>(kv: &KvClient<Channel>, keys: &[&'k str]) -> Vec<(&'k str, Found)> {
    let stalled = &RefCell::new(BTreeMap::<u64, String>::new());
    let get = |key: &'k str| async move {
        if let Some(error) = stalled.borrow().get(&shard_of(key)).cloned() {
            return (key, Err(error));
        }
        let request = GetRequest { key: key.to_owned().into(), ..GetRequest::default() };
        let (mut kv, started) = (kv.clone(), Instant::now());
        match kv.get(within(READ_TIMEOUT, request)).await.map(tonic::Response::into_inner) {
            Ok(got) => (key, Ok(got.found.then(|| stored(got.value, got.expires_at_ms)))),
            Err(status) => {
                if started.elapsed() > READ_TIMEOUT / 2 {
                    stalled.borrow_mut().insert(shard_of(key), status.message().to_owned());
                }
                (key, Err(status.message().to_owned()))
            }
        }
    };
    stream::iter(keys.iter().copied()).map(get).buffer_unordered(READERS).collect().await
}

async fn scan(mut kv: KvClient<Channel>) -> Result<BTreeMap<String, Stored>, Status> {
    let (mut rows, mut page_token) = (BTreeMap::new(), Bytes::new());
    loop {
        let request = ScanRequest { page_token: page_token.clone(), ..ScanRequest::default() };
        let mut page = kv.scan(within(READ_TIMEOUT, request)).await?.into_inner();
        while let Some(response) = page.message().await? {
            page_token = response.next_page_token;
            for row in response.rows {
                let key = String::from_utf8_lossy(&row.key).into_owned();
                rows.insert(key, stored(row.value, row.expires_at_ms));
            }
        }
        if page_token.is_empty() {
            return Ok(rows);
        }
    }
}

async fn get_registers<'k>(
    cluster: &Cluster,
    node: u64,
    keys: &[&'k str],
) -> Vec<(&'k str, Found)> {
    let registers = &cluster.client_of(&[node]).crdt(CRDT_KEYSPACE);
    let get = |key: &'k str| async move {
        let values = registers.get(key.to_owned()).exact().timeout(READ_TIMEOUT).values().await;
        let found = values.map(|mut values| values.pop().map(|value| stored(value, 0)));
        (key, found.map_err(|error| error.to_string()))
    };
    join_all(keys.iter().copied().map(get)).await
}

impl Reading {
    /// Adds the results of a get of every key, and of a scan. The error describes a wrong one.
    pub async fn add(
        &mut self,
        cluster: &Cluster,
        node: u64,
        model: &Model,
        losses: &Losses,
    ) -> Result<(), String> {
        let (registers, keys): (Vec<_>, Vec<_>) = model.keys().partition(|it| it.starts_with(CRDT));
        let kv = cluster.kv(node);
        let (got, registers, scanned) = tokio::join!(
            get_all(&kv, &keys),
            get_registers(cluster, node, &registers),
            scan(kv.clone())
        );
        let mut check = |how: &str, key: &str, found: Option<&Stored>| {
            if model.allows(key, found, &Losses::default()) {
                return Ok(());
            }
            self.lost.insert(key.to_owned());
            if model.allows(key, found, losses) {
                return Ok(());
            }
            Err(format!("WRONG DATA in a {how} through n{node}: {}", model.mismatch(key, found)))
        };
        for (key, found) in got.into_iter().chain(registers) {
            match found {
                Ok(found) => check("get", key, found.as_ref())?,
                Err(error) => drop(self.failed.insert(key.to_owned(), format!("n{node}: {error}"))),
            }
        }
        match scanned {
            Ok(rows) => {
                let all = BTreeSet::from_iter(rows.keys().map(String::as_str).chain(keys));
                all.into_iter().try_for_each(|key| check("scan", key, rows.get(key)))?;
            }
            Err(status) => self.scan_failure = Some(format!("n{node}: {}", status.message())),
        }
        Ok(())
    }
}
