//! The series that each scrape reads from the keyspace and its replica.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_metrics::prometheus_client::metrics::gauge::Gauge;
use quorate_metrics::prometheus_client::registry::Registry;
use quorate_metrics::registered;
use quorate_router::context::RequestContext;
use tokio::time::Instant;

use super::counter;
use crate::keyspace::Keyspace;
use crate::shards::EtcdShards;

/// How long a scrape of a node without a replica waits for one to name the leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn series(keyspace: &Keyspace) -> Registry {
    let mut current = Registry::default();
    let has_leader = describe(keyspace, &mut current).await.unwrap_or(false);
    let help = "1 if the node knows a leader of the keyspace";
    gauge(&mut current, "etcd_server_has_leader", help, has_leader.into());
    current
}

fn gauge(r: &mut Registry, name: &str, help: &str, value: u64) {
    let gauge: Gauge = registered(r, name, help, Gauge::default());
    gauge.set(value.try_into().unwrap_or(i64::MAX));
}

/// Adds the series of the keyspace, and returns whether it has a leader.
async fn describe(keyspace: &Keyspace, r: &mut Registry) -> Option<bool> {
    let deadline = Instant::now() + LEADER_TIMEOUT;
    let context = RequestContext { deadline, ..RequestContext::internal() };
    let call = keyspace.begin(keyspace.shards.node_ctx().ok()?, context).await.ok()?;
    let quota = call.node_ctx.map.get()?.proto().keyspace(call.id)?.settings().max_bytes;
    // etcd's alerts divide by it.
    if quota > 0 {
        gauge(r, "etcd_server_quota_backend_bytes", "The quota of the keyspace", quota);
    }
    let local = EtcdShards::local(&call.node_ctx, call.id);
    let Some(shard) = local.filter(|it| it.is_serving() && !it.leadership().is_outside_group())
    else {
        return Some(call.state(true).await.ok()?.leader != 0);
    };
    let bytes = shard.reader.status().counts.bytes;
    for name in ["etcd_mvcc_db_total_size_in_bytes", "etcd_mvcc_db_total_size_in_use_in_bytes"] {
        gauge(r, name, "Bytes that count towards the quota", bytes);
    }
    let (help, changes) =
        ("Times the replica learnt of another leader", &shard.stats.leader_changes);
    counter(r, "etcd_server_leader_changes_seen", help).inc_by(changes.load(Ordering::Relaxed));
    let leadership = shard.leadership();
    gauge(
        r,
        "etcd_server_is_leader",
        "1 if the node leads the keyspace",
        leadership.is_leader.into(),
    );
    Some(leadership.leader.is_some())
}
