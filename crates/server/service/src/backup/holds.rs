//! Holds on the change history. The meta group's leader removes those that have expired.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_proto::duration::non_negative;
use quorate_proto::grant::ShownKey;
use quorate_proto::keyspace::{STANDBY_HOLD, is_valid_name};
use quorate_proto::limits::{
    HOLD_TTL_DEFAULT, HOLDS_MAX, KEYSPACE_NAME_BYTES_MAX, TTL_MAX, TTL_MIN,
};
use quorate_proto::v1::{
    ClusterMap, Failure, HistoryHold, HoldRequest, HoldResponse, KeyspaceMode, MapKeyspace, Reason,
};
use quorate_proto::version::GAP_LEVEL;
use quorate_router::context::RequestContext;
use quorate_router::validate::invalid;
use quorate_router::{cut, time};
use quorate_state_machine::LogTime;

use super::map::{MapEditor, check_names, find};

/// How far a time may exceed this node's ceiling, because another node may have taken the cut.
const SKEW_MAX_MS: u64 = 60_000;

/// How long the owner of a trailing hold is assumed to read on without moving it.
const TRAILING_MS: u64 = 150_000;

pub(super) async fn hold(
    editor: &MapEditor,
    context: &RequestContext,
    request: &HoldRequest,
) -> Result<HoldResponse, Failure> {
    let node_ctx = &editor.node_ctx;
    let mut change = HoldChange::new(request, time::now(node_ctx), time::ceiling(node_ctx))?;
    // Otherwise correcting a slow clock would end the hold.
    change.ttl += Duration::from_millis(node_ctx.clocks.lag_max_ms(node_ctx.clock.moment()));
    let mut evicted = BTreeSet::new();
    let edit = |map: &ClusterMap| {
        let keyspaces;
        (keyspaces, evicted) = change.apply(map)?;
        Ok(keyspaces)
    };
    let keyspaces = editor.update(context, edit).await?;
    for hold in &evicted {
        tracing::warn!(hold, by = request.name, "hold: evicted; its owner may need a full copy");
    }
    if !request.release {
        // A cut waits until the shards record. It also closes the time of a new hold, so that a
        // node with a slower clock cannot take an earlier cut.
        let records = |it: &&MapKeyspace| !it.is_crdt() && it.mode() != KeyspaceMode::Restoring;
        let ids: Vec<u32> = keyspaces.iter().filter(records).map(|it| it.id).collect();
        cut::take_across(node_ctx, context, &ids, None).await?;
    }
    Ok(HoldResponse { evicted: evicted.into_iter().collect() })
}

/// A validated request.
pub(super) struct HoldChange<'a> {
    request: &'a HoldRequest,
    now: LogTime,
    ttl: Duration,
}

impl<'a> HoldChange<'a> {
    pub fn new(request: &'a HoldRequest, now: LogTime, ceiling: LogTime) -> Result<Self, Failure> {
        check_names("keyspaces", &request.keyspaces)?;
        if !is_valid_name(&request.name) {
            let message = format!(
                "{} cannot name a hold; use 1 to {KEYSPACE_NAME_BYTES_MAX} characters from a-z \
                 0-9 - _",
                ShownKey(request.name.as_bytes())
            );
            return Err(invalid(Reason::BadRequest, "name", message));
        }
        let ttl = request.ttl.map_or(Some(HOLD_TTL_DEFAULT), non_negative);
        let Some(ttl) = ttl.filter(|ttl| (TTL_MIN..=TTL_MAX).contains(ttl)) else {
            return Err(invalid(Reason::BadRequest, "ttl", "a hold lasts from 1 s to 10 years"));
        };
        // `backed_up` never decreases, so a future time would hide that backups have stopped.
        let gap = request.gap.map_or(0, |gap| gap.after.max(gap.until));
        for (field, time) in
            [("time", request.time), ("backed_up", request.backed_up), ("gap", gap)]
        {
            let time = LogTime(time);
            let excess_ms = time.millis().saturating_sub(ceiling.millis());
            if excess_ms > SKEW_MAX_MS {
                let message = format!(
                    "{field} {time} is in the future, {excess_ms} ms beyond what the clocks \
                     allow; if it is the time of a cut, correct the clocks or see `kvctl time \
                     accept`"
                );
                return Err(invalid(Reason::TimeAhead, field, message));
            }
        }
        Ok(Self { request, now, ttl })
    }

    /// Returns the changed keyspaces, and the names of the evicted holds.
    pub fn apply(&self, map: &ClusterMap) -> Result<(Vec<MapKeyspace>, BTreeSet<String>), Failure> {
        let (request, mut keyspaces, mut evicted) = (self.request, Vec::new(), BTreeSet::new());
        let lists_gaps = map.cluster_version >= GAP_LEVEL;
        for name in &request.keyspaces {
            let mut keyspace = match find(map, name) {
                Err(_) if request.release => continue,
                found => found?.clone(),
            };
            keyspace.backed_up = keyspace.backed_up.max(request.backed_up);
            keyspace.backup_gap = request.gap.filter(|_| lists_gaps).or(keyspace.backup_gap);
            if request.release {
                keyspace.holds.retain(|hold| hold.name != request.name);
            } else if !keyspace.is_crdt() {
                evicted.extend(self.place(&mut keyspace.holds, lists_gaps));
            }
            keyspaces.push(keyspace);
        }
        Ok((keyspaces, evicted))
    }

    /// Creates or moves the hold, and returns the name of the one that it evicts.
    fn place(&self, holds: &mut Vec<HistoryHold>, lists_gaps: bool) -> Option<String> {
        let name = self.request.name.clone();
        let existing = holds.extract_if(.., |hold| hold.name == name).next();
        let mut hold = match self.request.time {
            0 => existing.unwrap_or(HistoryHold { time: self.now.0, ..HistoryHold::default() }),
            time => HistoryHold { time, ..HistoryHold::default() },
        };
        // A hold that starts now precedes the recording, so only a given time can be checked.
        if lists_gaps && (self.request.time != 0 || hold.checked_from_ms != 0) {
            hold.checked_from_ms = match self.request {
                HoldRequest { trailing: true, .. } => self.now.millis() + TRAILING_MS,
                HoldRequest { time: 0, .. } => self.now.millis(),
                _ => hold.time_ms(),
            };
        }
        let evictable = (0..holds.len()).filter(|at| holds[*at].name != STANDBY_HOLD);
        let first = evictable.min_by_key(|at| holds[*at].expires_at_ms);
        let evicted = first.filter(|_| holds.len() >= HOLDS_MAX).map(|at| holds.remove(at).name);
        let expires_at_ms = self.now.millis() + self.ttl.as_millis() as u64;
        let at = holds.partition_point(|hold| hold.name < name);
        holds.insert(at, HistoryHold { name, expires_at_ms, ..hold });
        evicted
    }
}
