//! The keys of a cut, and the shards that own them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::limits::KEY_BYTES_MAX;
use quorate_proto::v1::{ClusterMap, Failure, MapKeyspace, Partitioner, TxnRange};
use quorate_raft::GroupId;
use tokio::time::timeout_at;

use super::{ALL_KEYS, unavailable};
use crate::closing::subrequest;
use crate::context::RequestContext;
use crate::keyspace::{self, with_current_map};
use crate::node_context::NodeContext;
use crate::recording::check_retention;

/// Shards, each with the keys whose intents a cut waits for, if any.
type Owners = BTreeMap<u64, Option<TxnRange>>;

/// The shards that a cut covers, and the intents that it waits for.
///
/// A read reports its cut, at which the client may read any other key, so it covers the whole
/// keyspace. It can pass the intents of other keys, because the anchor's shard has reached the time
/// of every acknowledged transaction.
#[derive(Clone, Copy)]
pub(crate) enum CutScope<'a> {
    /// All shards, and the intents of these keys.
    Keys(&'a [Bytes]),
    /// All shards, and the intents in this range.
    Scan(&'a TxnRange),
    /// The shards of this range, and its intents.
    Range(&'a TxnRange),
    /// The shards of this range, and no intents.
    Stamps(&'a TxnRange),
}

impl CutScope<'_> {
    /// Returns the owners in a keyspace that has a retention. They may have been sealed.
    pub(super) async fn owners(
        self,
        node_ctx: &Arc<NodeContext>,
        context: &RequestContext,
        keyspace: u32,
    ) -> Result<Owners, Failure> {
        let context = &subrequest(context);
        check_retention(node_ctx, context, keyspace).await?;
        if self.may_gain_shards(node_ctx.map()?.proto(), keyspace) {
            let sync = node_ctx.map_sync.sync(node_ctx, context.started);
            if timeout_at(context.deadline, sync).await != Ok(true) {
                let message = "the meta group cannot be reached to confirm the keyspace's listed \
                               values; retry later";
                return Err(unavailable(GroupId::META, message.to_owned()));
            }
        }
        with_current_map(node_ctx, context, |map| self.owners_in(map.proto(), keyspace)).await
    }

    /// A seal reveals a split or merge, but a new listed value adds a shard that has no parent.
    fn may_gain_shards(self, map: &ClusterMap, keyspace: u32) -> bool {
        let TxnRange { start, end } = self.covered();
        map.keyspace(keyspace).map(MapKeyspace::partitioner) == Some(Partitioner::List)
            && map.shard_in(keyspace, start).is_none_or(|it| end.is_empty() || *end > it.end)
    }

    fn covered(&self) -> &TxnRange {
        match self {
            Self::Keys(_) | Self::Scan(_) => &ALL_KEYS,
            Self::Range(range) | Self::Stamps(range) => range,
        }
    }

    fn owners_in(self, map: &ClusterMap, keyspace: u32) -> Result<Owners, Failure> {
        let mut owners = match self {
            Self::Keys(keys) => of_keys(map, keyspace, keys)?,
            Self::Scan(range) | Self::Range(range) => of_range(map, keyspace, range),
            Self::Stamps(_) => Owners::new(),
        };
        for shard in of_range(map, keyspace, self.covered()).into_keys() {
            owners.entry(shard).or_default();
        }
        // Even a range without an owner needs a time.
        if owners.is_empty() {
            let shards = map.shards_in(keyspace);
            let next = shards.iter().find(|shard| shard.overlaps(&self.covered().start, b""));
            let dropped = || unavailable(GroupId::META, "the keyspace has no shards".to_owned());
            owners.insert(next.or(shards.last()).ok_or_else(dropped)?.id, None);
        }
        let mut shards = map.shards_in(keyspace).iter().filter(|it| owners.contains_key(&it.id));
        shards.try_for_each(keyspace::check_created)?;
        Ok(owners)
    }
}

fn of_keys(map: &ClusterMap, keyspace: u32, keys: &[Bytes]) -> Result<Owners, Failure> {
    let mut bounds = BTreeMap::new();
    for key in keys {
        let owner = keyspace::owner(map, keyspace, key)?.id;
        let (first, last) = bounds.entry(owner).or_insert((key, key));
        (*first, *last) = (key.min(*first), key.max(*last));
    }
    let covering = |(first, last): (&Bytes, &Bytes)| TxnRange {
        start: first.clone(),
        end: [last, &[0][..]].concat().into(),
    };
    Ok(bounds.into_iter().map(|(shard, bounds)| (shard, Some(covering(bounds)))).collect())
}

fn of_range(map: &ClusterMap, keyspace: u32, range: &TxnRange) -> Owners {
    let TxnRange { start, end } = range;
    let shards: Vec<_> = if end.strip_suffix(&[0]) == Some(&start[..]) {
        map.shard_in(keyspace, start).into_iter().collect()
    } else {
        map.shards_in(keyspace).iter().filter(|shard| shard.overlaps(start, end)).collect()
    };
    shards.into_iter().map(|shard| (shard.id, Some(shortened(range)))).collect()
}

/// The bounds are sent to every remote shard, and further bytes change no comparison with a key.
fn shortened(range: &TxnRange) -> TxnRange {
    let mut range = range.clone();
    range.start.truncate(KEY_BYTES_MAX + 1);
    range.end.truncate(KEY_BYTES_MAX + 2);
    range
}
