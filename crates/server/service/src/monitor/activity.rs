//! The activity of this node: an hour of rates, and the load of the last interval.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering;
use std::time::Instant;

use quorate_proto::duration::std_duration;
use quorate_proto::v1::{
    ActivityPoint, AwaitedLock, Failure, GetActivityRequest, GetActivityResponse, HotKey,
    LoadSource, MapNodeState, NodeActivity, ShardActivity, SlowCall,
};
use quorate_raft::GroupId;
use quorate_router::metrics::SampledLoad;
use quorate_router::node_context::NodeContext;

const INTERVAL_MS: u64 = 5_000;
const POINTS_MAX: usize = 720;

#[derive(Default)]
pub(super) struct ActivityLog {
    /// The number of the current interval, and when it began.
    current: Option<(u64, Instant)>,
    /// The reads of each replica at that time, and the applied index of those that led.
    totals: BTreeMap<GroupId, (u64, Option<u64>)>,
    points: VecDeque<ActivityPoint>,
    shards: Vec<ShardActivity>,
    load: SampledLoad,
}

impl ActivityLog {
    /// Ends the current interval if it is due.
    pub fn observe(&mut self, node_ctx: &NodeContext, disk_bytes: u64, now_ms: u64) {
        let number = now_ms / INTERVAL_MS;
        let (current, began) = *self.current.get_or_insert((number, Instant::now()));
        if number == current {
            return;
        }
        self.current = Some((number, Instant::now()));
        let (clock_ms, seconds) = (number * INTERVAL_MS, began.elapsed().as_secs_f32().max(1.0));
        let point = node_ctx.metrics.recent.take(seconds);
        self.load = node_ctx.metrics.sample.take(seconds);
        if let Ok(map) = node_ctx.map() {
            node_ctx.metrics.keyspaces.retain(|name| map.proto().keyspace_named(name).is_some());
        }
        // The clock may have been set back.
        self.points.retain(|it| it.clock_ms < clock_ms);
        self.points.truncate(POINTS_MAX - 1);
        let members = node_ctx.map().map_or(0, |map| {
            map.proto().nodes.iter().filter(|it| it.state() != MapNodeState::Removed).count() as u32
        });
        self.points.push_front(ActivityPoint { clock_ms, disk_bytes, members, ..point });
        self.measure_shards(node_ctx, seconds);
    }

    fn measure_shards(&mut self, node_ctx: &NodeContext, seconds: f32) {
        let before = std::mem::take(&mut self.totals);
        self.shards.clear();
        for (group, shard) in node_ctx.engine.shards().all().range(GroupId(1)..) {
            let reads = shard.stats.reads.load(Ordering::Relaxed);
            let applied = shard.leadership().is_leader.then(|| shard.applied_index.applied().0);
            self.totals.insert(*group, (reads, applied));
            let (reads_before, applied_before) = before.get(group).copied().unwrap_or_default();
            let rate = |(now, before): (u64, u64)| now.saturating_sub(before) as f32 / seconds;
            let (reads, writes) =
                (rate((reads, reads_before)), applied.zip(applied_before).map_or(0.0, rate));
            if reads + writes > 0.0 {
                self.shards.push(ShardActivity {
                    shard: group.0,
                    reads,
                    writes,
                    ..Default::default()
                });
            }
        }
    }

    /// Describes this node, in no particular order. It omits keyspaces that do not exist.
    pub fn report(
        &self,
        node_ctx: &NodeContext,
        request: &GetActivityRequest,
        locks: Vec<(GroupId, AwaitedLock)>,
    ) -> Result<GetActivityResponse, Failure> {
        let (map, node_id) = (node_ctx.map()?, node_ctx.node.0);
        let map = map.proto();
        let keyspaces = BTreeMap::from_iter(map.all_shards().map(|it| (it.id, it.keyspace)));
        let name_of = |shard: u64| Some(map.keyspace(*keyspaces.get(&shard)?)?.name.clone());
        let period_ms =
            request.history.as_ref().map_or(0, |it| std_duration(it).as_millis() as u64);
        let since_ms = node_ctx.clock.unix_millis().saturating_sub(period_ms);
        let shard =
            |it: &ShardActivity| Some(ShardActivity { keyspace: name_of(it.shard)?, ..*it });
        let key = |it: &HotKey| map.keyspace_named(&it.keyspace).map(|_| it.clone());
        let source = |it: &LoadSource| map.keyspace_named(&it.keyspace).map(|_| it.clone());
        let lock =
            |(group, it): (GroupId, _)| Some(AwaitedLock { keyspace: name_of(group.0)?, ..it });
        let slow = |it: SlowCall| {
            let keyspace = map.keyspace_named(&it.keyspace).map(|known| known.name.clone());
            SlowCall { node_id, keyspace: keyspace.unwrap_or_default(), ..it }
        };
        Ok(GetActivityResponse {
            history: self
                .points
                .iter()
                .rev()
                .filter(|it| it.clock_ms > since_ms)
                .cloned()
                .collect(),
            nodes: vec![NodeActivity { node_id, point: self.points.front().cloned() }],
            shards: self.shards.iter().filter_map(shard).collect(),
            hot_keys: self.load.keys.iter().filter_map(key).collect(),
            users: self.load.users.clone(),
            addresses: self.load.addresses.clone(),
            keyspaces: self.load.keyspaces.iter().filter_map(source).collect(),
            prefixes: self.load.prefixes.iter().filter_map(source).collect(),
            slow_requests: node_ctx.metrics.recent.slow().into_iter().map(slow).collect(),
            locks: locks.into_iter().filter_map(lock).collect(),
            silent_node_ids: Vec::new(),
        })
    }
}
