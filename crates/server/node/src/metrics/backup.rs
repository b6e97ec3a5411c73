//! Gauges of backups and mirrors. Nodes export them, so they keep ageing when kvctl stops.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use quorate_metrics::registered;
use quorate_placement::gaps::{self, Gap};
use quorate_proto::raft::v1::StoredMirrors;
use quorate_proto::v1::{ClusterMap, KeyspaceMode, MapKeyspace};
use quorate_router::context::RequestContext;
use quorate_router::node_context::NodeContext;
use quorate_router::time;
use quorate_service::backup::mirrors;
use quorate_state_machine::LogTime;

use super::RealGauge;
use super::keyspaces::KeyspaceLabel;

const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, EncodeLabelSet)]
struct GapLabels {
    keyspace: String,
    kind: &'static str,
}

/// The gauges of all keyspaces. A series exists only while it applies.
#[derive(Clone)]
pub(crate) struct BackupMetrics {
    last_backup: Family<KeyspaceLabel, RealGauge>,
    mirror_lag: Family<KeyspaceLabel, RealGauge>,
    hold_age: Family<KeyspaceLabel, RealGauge>,
    mode: Family<KeyspaceLabel, RealGauge>,
    gaps: Family<GapLabels, RealGauge>,
}

impl BackupMetrics {
    pub(super) fn register(r: &mut Registry) -> Self {
        let backup = "Unix time of the state in a keyspace's last complete backup";
        let lag = "Age of the source's state at a standby keyspace's last checkpoint; without a \
                   complete copy, the time since it became a standby";
        let hold = "Age of the time after which a keyspace's oldest hold keeps changes";
        let mode = "A keyspace's mode: 0 active, 1 read-only, 2 standby, 3 promoting, 4 restoring";
        let gap = "1 for each gap in a keyspace's backups or mirrors: hold_overrun, backup_gap, \
                   not_backed_up or not_mirrored";
        Self {
            last_backup: registered(r, "backup_last_timestamp_seconds", backup, Family::default()),
            mirror_lag: registered(r, "mirror_lag_seconds", lag, Family::default()),
            hold_age: registered(r, "history_hold_age_seconds", hold, Family::default()),
            mode: registered(r, "keyspace_mode", mode, Family::default()),
            gaps: registered(r, "protection_gap", gap, Family::default()),
        }
    }

    /// Updates the gauges until the node exits.
    pub(crate) async fn run(self, node_ctx: Arc<NodeContext>) {
        let (mut stored, mut exported) = (StoredMirrors::default(), BTreeSet::<String>::new());
        let mut exported_gaps = BTreeSet::new();
        loop {
            tokio::time::sleep(UPDATE_INTERVAL).await;
            let Some(map) = node_ctx.map.get() else { continue };
            let map = map.proto();
            exported_gaps = self.update_gaps(map, &exported_gaps);
            // Without a standby, the meta group may stay quiescent.
            if map.keyspaces.iter().any(|it| it.mode() == KeyspaceMode::Standby)
                && let Ok((_, read)) = mirrors::read(&node_ctx, &RequestContext::internal()).await
            {
                stored = read;
            }
            let now = time::now(&node_ctx);
            let names = map.all_keyspaces().map(|it| it.name.clone()).collect();
            for name in exported.union(&names) {
                self.update(name, map.keyspace_named(name), &stored, now);
            }
            exported = names;
        }
    }

    /// Replaces the `old` series, and returns the new ones.
    fn update_gaps(&self, map: &ClusterMap, old: &BTreeSet<GapLabels>) -> BTreeSet<GapLabels> {
        let labels = |gap: Gap| GapLabels { keyspace: gap.keyspace, kind: gap.kind.name() };
        let new = BTreeSet::from_iter(gaps::find(map).into_iter().map(labels));
        for labels in old.difference(&new) {
            self.gaps.remove(labels);
        }
        for labels in &new {
            self.gaps.get_or_create(labels).set(1.0);
        }
        new
    }

    fn update(
        &self,
        name: &str,
        keyspace: Option<&MapKeyspace>,
        stored: &StoredMirrors,
        now: LogTime,
    ) {
        let seconds = |time| Duration::from_millis(LogTime(time).millis()).as_secs_f64();
        let age = |time| seconds(now.0.saturating_sub(time));
        let oldest_hold = keyspace.and_then(|it| it.holds.iter().map(|hold| hold.time).min());
        let label = KeyspaceLabel { keyspace: name.to_owned() };
        for (family, value) in [
            (&self.last_backup, keyspace.map(|it| it.backed_up).filter(|it| *it != 0).map(seconds)),
            (&self.mirror_lag, keyspace.and_then(|it| lags_since(it, stored)).map(age)),
            (&self.hold_age, oldest_hold.map(age)),
            (&self.mode, keyspace.map(|it| it.mode.into())),
        ] {
            if let Some(value) = value {
                family.get_or_create(&label).set(value);
            } else {
                family.remove(&label);
            }
        }
    }
}

/// Returns the log time from which the lag counts, or `None` if the keyspace is not a standby.
fn lags_since(keyspace: &MapKeyspace, stored: &StoredMirrors) -> Option<u64> {
    let checkpoint = stored.checkpoints.get(&keyspace.id).filter(|checkpoint| {
        checkpoint.source_time != 0
            && checkpoint.keyspace.iter().any(|it| it.mode_epoch >= keyspace.standby_epoch)
    });
    let since = checkpoint.map_or(keyspace.standby_since, |it| it.source_time);
    (keyspace.mode() == KeyspaceMode::Standby && since != 0).then_some(since)
}
