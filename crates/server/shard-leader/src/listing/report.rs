//! One node's report. It has an entry for each transaction in each local replica, and an entry
//! without a shard for each decision, and for each reservation that others wait for.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_proto::raft::v1::{ListIntentsResponse, TxnAttempt};
use quorate_proto::v1::{
    ClusterMap, ListTransactionsRequest, PreparedTransaction, TxnIntent, TxnWaiter,
};
use quorate_raft::GroupId;
use quorate_router::node_context::{NodeContext, duration};
use quorate_state_machine::Holder;
use quorate_txn::{WaitKind, Waiter, contended_key};

use crate::replica::LocalReplica;

/// The number of intents, and of waiters, that are listed for a transaction.
pub(super) const DETAILS_MAX: usize = 16;

/// The size limit of a list.
const LIST_BYTES_MAX: usize = 1 << 20;

/// Returns the shards that pass the filter, each with the name of its keyspace.
pub(super) fn selected_shards<'a>(
    map: &'a ClusterMap,
    filter: &ListTransactionsRequest,
) -> impl Iterator<Item = (&'a str, u64)> {
    map.all_keyspaces()
        .filter(|it| {
            !it.is_dropping() && (filter.keyspace.is_empty() || filter.keyspace == it.name)
        })
        .flat_map(|it| map.shards_in(it.id).iter().map(|shard| (it.name.as_str(), shard.id)))
}

pub(super) fn report(
    node_ctx: &Arc<NodeContext>,
    map: &ClusterMap,
    filter: &ListTransactionsRequest,
) -> ListIntentsResponse {
    let is_selected = |id: &Bytes| filter.id.is_empty() || filter.id == id;
    let (mut shards, mut parts, mut decided) = (Vec::new(), Vec::new(), Vec::new());
    let mut reserved = Vec::new();
    for (keyspace, shard) in selected_shards(map, filter) {
        let Some(replica) = LocalReplica::find(node_ctx, GroupId(shard)) else { continue };
        let (leadership, watermark) = (replica.shard.leadership(), replica.shard.watermark());
        // A follower may lag, so it reports only its waiters unless the shard has no leader.
        let covers = leadership.leader.is_none_or(|leader| leader == node_ctx.node)
            && !leadership.is_outside_group();
        shards.extend(leadership.is_leader.then_some(shard));
        let holders = watermark.intents.iter().filter(|it| is_selected(&it.attempt.id));
        parts.extend(holders.map(|it| Part {
            keyspace,
            shard: GroupId(shard),
            covers,
            holder: it.clone(),
        }));
        for (attempt, locks) in node_ctx.waits.reservations(GroupId(shard)) {
            if is_selected(&attempt.id) && !watermark.intents.contains(&attempt.id) {
                let blocked = |waiter: &Waiter| {
                    contended_key(&locks, &waiter.locks)
                        .filter(|_| waiter.kind == WaitKind::Transaction)
                        .cloned()
                };
                let entry = entry(keyspace, &attempt, waiters(node_ctx, GroupId(shard), blocked));
                reserved.extend((entry.waiter_count > 0).then_some(entry));
            }
        }
        let ids = watermark.decisions.iter().map(|it| it.attempt.id.clone());
        decided.extend(ids.filter(is_selected));
    }
    let now_ms = node_ctx.clocks.median_ms(node_ctx.clock.moment());
    parts.sort_by_cached_key(|part| Reverse(intent_age_ms(&part.holder, now_ms)));
    let (mut transactions, more) =
        take_fitting(parts.iter().filter_map(|part| part.describe(node_ctx, now_ms)));
    let committed = |id| PreparedTransaction { id, committed: true, ..Default::default() };
    transactions.extend(take_fitting(decided.into_iter().map(committed)).0);
    transactions.extend(take_fitting(reserved).0);
    ListIntentsResponse { transactions, shards, more }
}

/// Returns the first entries that fit in a list, and whether there are more.
pub(super) fn take_fitting(
    entries: impl IntoIterator<Item = PreparedTransaction>,
) -> (Vec<PreparedTransaction>, bool) {
    let mut bytes = 0;
    let fits = |entry: &PreparedTransaction| {
        bytes += entry.encoded_len();
        bytes <= LIST_BYTES_MAX
    };
    (entries.into_iter().take_while(fits).collect(), bytes > LIST_BYTES_MAX)
}

/// Returns how long a transaction has held its intents. While log time is ahead of the clocks, the
/// arrival of its request stands in for their stamp.
pub(crate) fn intent_age_ms(holder: &Holder, now_ms: u64) -> u64 {
    let since_arrival = now_ms.saturating_sub(holder.attempt.arrived_us / 1_000);
    now_ms.checked_sub(holder.prepared_at().millis()).unwrap_or(since_arrival)
}

/// A transaction's intents in one local replica.
struct Part<'a> {
    keyspace: &'a str,
    shard: GroupId,
    /// Whether this replica speaks for the shard.
    covers: bool,
    holder: Arc<Holder>,
}

impl Part<'_> {
    fn describe(&self, node_ctx: &NodeContext, now_ms: u64) -> Option<PreparedTransaction> {
        let waiters = waiters(node_ctx, self.shard, |it| self.holder.conflict_with(&it.locks));
        (self.covers || !waiters.is_empty()).then(|| PreparedTransaction {
            age: Some(duration(Duration::from_millis(intent_age_ms(&self.holder, now_ms)))),
            shards: vec![self.shard.0],
            intents: self.intents().take(DETAILS_MAX).collect(),
            intent_count: self.holder.intent_count() as u64,
            ..entry(self.keyspace, &self.holder.attempt, waiters)
        })
    }

    fn intents(&self) -> impl Iterator<Item = TxnIntent> {
        let intent =
            |key, range, exclusive| TxnIntent { key, range, exclusive, shard: self.shard.0 };
        let keys = self.holder.keys().map(move |(key, writes)| intent(key.clone(), None, writes));
        let ranges = self.holder.ranges().iter().cloned();
        keys.chain(ranges.map(move |range| intent(Bytes::new(), Some(range), false)))
    }
}

/// Describes an attempt without its intents.
fn entry(keyspace: &str, attempt: &TxnAttempt, waiters: Vec<TxnWaiter>) -> PreparedTransaction {
    PreparedTransaction {
        id: attempt.id.clone(),
        keyspace: keyspace.to_owned(),
        anchor: attempt.anchor.clone(),
        coordinator_shard: attempt.coordinator_shard,
        coordinator_term: attempt.coordinator_term,
        waiter_count: waiters.len() as u64,
        waiters: waiters.into_iter().take(DETAILS_MAX).collect(),
        ..PreparedTransaction::default()
    }
}

/// Returns the requests in a shard for which `blocked` names a key.
fn waiters(
    node_ctx: &NodeContext,
    shard: GroupId,
    blocked: impl Fn(&Waiter) -> Option<Bytes>,
) -> Vec<TxnWaiter> {
    let describe = |waiter: Waiter| {
        Some(TxnWaiter {
            key: blocked(&waiter)?,
            kind: waiter.kind.name().to_owned(),
            node_id: node_ctx.node.0,
            waited: Some(duration(waiter.waited)),
        })
    };
    node_ctx.waits.waiters(shard).into_iter().filter_map(describe).collect()
}
