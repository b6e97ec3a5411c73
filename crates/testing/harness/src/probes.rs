//! Background probes that measure each shard's write availability, and watch node status for
//! damaged replicas and for two leaders in one term.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_client::crdt::Replicas;
use quorate_client::{Client, TlsFiles};
use quorate_proto::lane::Lane;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_proto::v1::{
    ClusterMap, CrdtType, GetStatusRequest, MapShard, ReplicaHealth, ReplicaRole,
};
use tokio::task::JoinHandle;
use tonic::transport::Channel;

use crate::clients::{channels, config};

/// The delay between writes to a shard, and so the resolution of the measurement.
const INTERVAL: Duration = Duration::from_millis(20);

/// The timeout of a probe request.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout of a CRDT update, which takes several more syncs and round trips to settle.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(4);

/// The interval between status requests.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The prefix of probe keys within their shard. The space sorts before any shard boundary.
const PREFIX: &str = " probe-";

/// Running probes, which stop on drop.
pub struct Probes {
    shared: Arc<ProbeState>,
    tasks: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct ProbeState {
    /// When writes of each shard were acknowledged.
    acknowledged: Mutex<BTreeMap<u64, Vec<Instant>>>,
    /// The node that claimed leadership, by shard and term.
    leaders: Mutex<BTreeMap<(u64, u64), u64>>,
    violations: Mutex<BTreeSet<String>>,
    writes_stopped: AtomicBool,
}

impl Probes {
    /// Starts a writer per shard and an observer per node. `endpoints` should bypass network
    /// faults.
    ///
    /// # Panics
    /// If an address is invalid.
    #[must_use]
    pub fn start(endpoints: &[String], map: &ClusterMap, tls: Option<&TlsFiles>) -> Probes {
        let shared = Arc::new(ProbeState::default());
        let client = Client::new(config(endpoints, tls).timeout(PROBE_TIMEOUT));
        let mut tasks = Vec::new();
        for keyspace in map.all_keyspaces() {
            for shard in map.shards_in(keyspace.id) {
                shared.acknowledged.lock().insert(shard.id, Vec::new());
                let client = client.keyspace(&keyspace.name);
                let (key, crdt_type) = (key_in(shard), keyspace.crdt_type());
                tasks.push(tokio::spawn(write(client, crdt_type, key, shard.id, shared.clone())));
            }
        }
        for (id, channel) in (1..).zip(channels(endpoints, tls)) {
            tasks.push(tokio::spawn(observe(id, channel, shared.clone())));
        }
        Probes { shared, tasks }
    }

    /// Whether every shard has acknowledged a write after this moment.
    #[must_use]
    pub fn all_serve_since(&self, moment: Instant) -> bool {
        let acknowledged = self.shared.acknowledged.lock();
        acknowledged.values().all(|times| times.last().is_some_and(|last| *last > moment))
    }

    /// Returns the longest gap between acknowledged writes after `since` on any of these shards, or
    /// on all if none of them existed at the start.
    #[must_use]
    pub fn longest_outage(&self, shards: &[u64], since: Instant) -> Duration {
        let acknowledged = self.shared.acknowledged.lock();
        let of_shard = |times: &Vec<Instant>| {
            let later = &times[times.partition_point(|time| *time <= since)..];
            let before = std::iter::once(&since).chain(later);
            before.zip(later).map(|(one, next)| *next - *one).max()
        };
        let is_known = shards.iter().any(|shard| acknowledged.contains_key(shard));
        let wanted = acknowledged.iter().filter(|(shard, _)| !is_known || shards.contains(shard));
        wanted.filter_map(|(_, times)| of_shard(times)).max().unwrap_or_default()
    }

    /// Stops the writers, but not the observers.
    pub(crate) fn stop_writes(&self) {
        self.shared.writes_stopped.store(true, Ordering::Relaxed);
    }

    /// Stops the probes and returns the violations that they observed.
    #[must_use]
    pub fn stop(self) -> Vec<String> {
        self.shared.violations.lock().iter().cloned().collect()
    }
}

impl Drop for Probes {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

/// Returns a key of the shard that no workload uses.
fn key_in(shard: &MapShard) -> Bytes {
    if let Some(lane) = Lane::of_key(&shard.start) {
        return lane.tail();
    }
    let key = |number| [&shard.start, format!("{PREFIX}{number}").as_bytes()].concat();
    (0..u32::MAX).map(key).find(|key| shard.span().contains(key)).expect("a key").into()
}

async fn write(
    client: Client,
    crdt_type: CrdtType,
    key: Bytes,
    shard: u64,
    shared: Arc<ProbeState>,
) {
    for number in (0_u64..).take_while(|_| !shared.writes_stopped.load(Ordering::Relaxed)) {
        let is_acknowledged = match client.keyspace_name() {
            "" => client.put(key.clone(), number.to_string()).await.is_ok(),
            name if crdt_type != CrdtType::Unspecified => {
                let update = client.crdt(name).update(key.clone());
                let update =
                    if crdt_type.is_counter() { update.increment(1) } else { update.clear() };
                // A shard has recovered only when its updates settle again.
                update.copies(Replicas::Settled).timeout(SETTLE_TIMEOUT).await.is_ok()
            }
            // Every partitioner accepts a delete, and it leaves nothing for scans to find.
            _ => client.delete(key.clone()).await.is_ok(),
        };
        if is_acknowledged {
            let mut acknowledged = shared.acknowledged.lock();
            acknowledged.entry(shard).or_default().push(Instant::now());
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Polls one node's status.
async fn observe(id: u64, channel: Channel, shared: Arc<ProbeState>) {
    let mut node = ClusterClient::new(channel);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let ask = node.get_status(GetStatusRequest::default());
        let Ok(Ok(status)) = tokio::time::timeout(PROBE_TIMEOUT, ask).await else { continue };
        for replica in status.into_inner().replicas {
            let (shard, term) = (replica.shard, replica.term);
            if replica.role() == ReplicaRole::Leader {
                let other = *shared.leaders.lock().entry((shard, term)).or_insert(id);
                if other != id {
                    let violation =
                        format!("n{other} and n{id} both led shard {shard} in term {term}");
                    shared.violations.lock().insert(violation);
                }
            }
            if replica.health() == ReplicaHealth::Damaged {
                let violation = format!("n{id} reports a damaged replica of shard {shard}");
                shared.violations.lock().insert(violation);
            }
        }
    }
}
