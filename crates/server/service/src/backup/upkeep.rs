//! Keeps the map's account of the change history current: renews and ends the demands of readers,
//! marks the holds that have lost changes, and removes old gaps.
//!
//! A demand ends once one leader of the meta group has seen it unchanged for long enough. So
//! neither a wrong clock nor an outage ends it before its readers could renew it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_proto::v1::{ClusterMap, MapKeyspace};
use quorate_raft::GroupId;
use quorate_router::admin::KeyspaceSwapper;
use quorate_router::context::RequestContext;
use quorate_router::demands::{DEMAND_RETENTION, Demand, stamp_age};
use quorate_router::led::LedShard;
use quorate_router::node_context::NodeContext;
use quorate_router::time;
use quorate_state_machine::LogTime;
use tokio::time::{Instant, timeout};

use super::map::MapEditor;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The age at which a demand that is in use is renewed. Each renewal changes the map.
const RENEWAL_AGE: Duration = Duration::from_secs(60);

/// How long a demand lasts without a renewal. Its last use can be [`RENEWAL_AGE`] later than that.
const LIFETIME: Duration = DEMAND_RETENTION.saturating_add(RENEWAL_AGE);

/// How long the gap of a backup is reported.
const GAP_LIFETIME: Duration = Duration::from_secs(24 * 3_600);

/// A backup renews its hold this often during a copy, which may still read shards that have lost
/// nothing.
const HOLD_RENEWAL_MS: u64 = 600_000;

/// Runs on every node, until it is dropped.
pub async fn run(node_ctx: Arc<NodeContext>, swapper: KeyspaceSwapper) {
    let editor = MapEditor { node_ctx: node_ctx.clone(), swapper };
    let mut upkeep = Upkeep::default();
    loop {
        let _ = timeout(POLL_INTERVAL, node_ctx.demands.awaited.notified()).await;
        let Some(map) = node_ctx.map.get() else { continue };
        upkeep.observe(&node_ctx);
        // Most rounds change nothing, and let the meta group stay quiescent.
        if !upkeep.edit(map.proto()).is_empty() {
            let context = RequestContext::internal();
            if let Err(failure) = editor.update(&context, |map| Ok(upkeep.edit(map))).await {
                tracing::debug!(error = failure.message, "history: the map was not updated");
                continue;
            }
        }
        upkeep.used.clear();
    }
}

/// What this node knows, by keyspace id.
#[derive(Default)]
struct Upkeep {
    now: LogTime,
    leads_meta: bool,
    used: BTreeSet<(u32, Demand)>,
    /// While it leads the meta group: each demand's stamp, and when it first saw that.
    seen: BTreeMap<(u32, Demand), (u64, Instant)>,
    /// The latest compaction point of the shards that it leads.
    compacted: BTreeMap<u32, u64>,
}

impl Upkeep {
    fn observe(&mut self, node_ctx: &Arc<NodeContext>) {
        let shards = node_ctx.engine.shards();
        self.now = time::now(node_ctx);
        self.leads_meta = shards.get(GroupId::META).is_some_and(|it| it.leadership().is_leader);
        self.used.extend(node_ctx.demands.take());
        self.compacted.clear();
        for led in shards.all().keys().filter_map(|it| LedShard::find(node_ctx, *it)) {
            let point = self.compacted.entry(led.shard.span.keyspace()).or_default();
            *point = led.shard.watermark().history.compacted.0.max(*point);
        }
    }

    /// Returns the keyspaces that must change.
    fn edit(&mut self, map: &ClusterMap) -> Vec<MapKeyspace> {
        self.seen.retain(|(id, _), _| self.leads_meta && map.keyspace(*id).is_some());
        let edited = map.all_keyspaces().filter(|it| !it.is_dropping()).filter_map(|old| {
            let mut new = old.clone();
            for demand in [Demand::Recording, Demand::Keeping] {
                self.edit_demand((old.id, demand), map.accepts_demand(old), demand.stamp(&mut new));
            }
            let compacted = self.compacted.get(&old.id).copied().unwrap_or(0);
            for hold in &mut new.holds {
                let is_checked = (1..=self.now.millis()).contains(&hold.checked_from_ms);
                hold.overrun |= is_checked && compacted > hold.time;
                // The owner of a trailing hold may have read on until `checked_from_ms`.
                if hold.overrun
                    && LogTime(compacted).millis() > hold.checked_from_ms
                    && self.now.millis() > hold.checked_from_ms + HOLD_RENEWAL_MS
                {
                    hold.checked_from_ms = hold.time_ms();
                }
            }
            let oldest_ms = self.now.millis().saturating_sub(GAP_LIFETIME.as_millis() as u64);
            new.backup_gap
                .take_if(|gap| self.leads_meta && LogTime(gap.until).millis() < oldest_ms);
            (new != *old).then_some(new)
        });
        edited.collect()
    }

    fn edit_demand(&mut self, key: (u32, Demand), is_accepted: bool, stamp: &mut u64) {
        if is_accepted && self.used.contains(&key) {
            if stamp_age(*stamp, self.now) >= RENEWAL_AGE {
                *stamp = self.now.0;
            }
        } else if self.leads_meta && *stamp != 0 {
            match self.seen.get(&key).filter(|(seen, _)| seen == stamp) {
                None => _ = self.seen.insert(key, (*stamp, Instant::now())),
                Some((_, since)) if since.elapsed() >= LIFETIME => *stamp = 0,
                Some(_) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::HistoryHold;
    use quorate_proto::version::DEMAND_LEVEL;

    use super::*;

    /// Runs a round in each of `seconds`, and returns how many changed the map.
    async fn rounds(upkeep: &mut Upkeep, map: &mut ClusterMap, seconds: u32) -> u32 {
        let mut changes = 0;
        for _ in 0..seconds {
            if let Some(edited) = upkeep.edit(map).pop() {
                (map.keyspaces, changes) = (vec![edited], changes + 1);
            }
            upkeep.now = LogTime::from_millis(upkeep.now.millis() + 1_000);
            tokio::time::advance(POLL_INTERVAL).await;
        }
        changes
    }

    #[test]
    fn a_trailing_hold_is_spent_once_its_owner_cannot_continue() {
        let time = LogTime::from_millis(1_000).0;
        let holds = vec![HistoryHold { time, checked_from_ms: 5_000, ..Default::default() }];
        let keyspaces = vec![MapKeyspace { id: 1, holds, ..Default::default() }];
        let map = ClusterMap { keyspaces, ..Default::default() };
        for (compacted_ms, now_ms, is_spent) in
            [(4_000, 900_000, false), (6_000, 7_000, false), (6_000, 900_000, true)]
        {
            let compacted = [(1, LogTime::from_millis(compacted_ms).0)].into();
            let now = LogTime::from_millis(now_ms);
            let edited = Upkeep { now, compacted, ..Default::default() }.edit(&map);
            let hold = &edited[0].holds[0];
            assert_eq!((hold.overrun, hold.is_spent()), (true, is_spent));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_demand_lasts_while_it_is_used_and_through_an_outage() {
        let mut map = ClusterMap { cluster_version: DEMAND_LEVEL - 1, ..Default::default() };
        let (now, used) = (LogTime::from_millis(1 << 40), [(0, Demand::Recording)].into());
        let mut upkeep = Upkeep { now, used, leads_meta: true, ..Default::default() };
        assert_eq!(rounds(&mut upkeep, &mut map, 1).await, 0);
        map.cluster_version = DEMAND_LEVEL;
        assert_eq!(rounds(&mut upkeep, &mut map, 600).await, 10);

        upkeep.used.clear();
        for (leads_meta, seconds) in [(true, 300), (false, 3_600), (true, 360)] {
            upkeep.leads_meta = leads_meta;
            rounds(&mut upkeep, &mut map, seconds).await;
            assert!(map.keyspaces[0].records_changes());
        }
        rounds(&mut upkeep, &mut map, 1).await;
        assert!(!map.keyspaces[0].records_changes());
    }
}
