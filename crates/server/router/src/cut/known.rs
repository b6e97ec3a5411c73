//! Refuses reads of a past that the shards have a history for, but that the cluster does not know.

use std::ops::RangeInclusive;
use std::sync::Arc;

use quorate_proto::v1::{Failure, MapKeyspace, Partitioner, Reason, UnknownPeriod};
use quorate_state_machine::LogTime;

use crate::context::RequestContext;
use crate::keyspace::with_current_map;
use crate::node_context::NodeContext;
use crate::time;

/// The counter that kvctl and the HTTP API give a time of day, so that it ends its millisecond.
const TIME_OF_DAY: u64 = 0xffff;

/// How far the end of a period may be ahead of this node's time for cuts to follow it.
const LEAD_MAX_MS: u64 = 1_000;

/// Returns the least time for a fresh cut. The log time of an idle shard can still be within an
/// unknown period, where the cut could not be read.
pub(super) fn earliest_cut(node_ctx: &NodeContext, keyspaces: &[u32]) -> u64 {
    let Some(map) = node_ctx.map.get() else { return 0 };
    let keyspaces = keyspaces.iter().filter_map(|id| map.proto().keyspace(*id));
    let ends = keyspaces.flat_map(|it| &it.unknown_periods).map(|it| it.until);
    let is_due = |end: &u64| LogTime(*end).millis() <= time::now(node_ctx).millis() + LEAD_MAX_MS;
    ends.filter(is_due).max().unwrap_or(0)
}

/// Checks that the cluster knows a keyspace's state at the `times`. A confirmed `history_mark`
/// other than 0 asks for this cluster's own history, as backups and mirrors do.
///
/// # Errors
/// COMPACTED with a later time to try, or NO_LEADER if the meta group cannot confirm that.
pub async fn check_known(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    keyspace: u32,
    times: RangeInclusive<u64>,
    history_mark: u64,
) -> Result<(), Failure> {
    with_current_map(node_ctx, context, |map| {
        map.proto().keyspace(keyspace).map_or(Ok(()), |it| check(it, &times, history_mark != 0))
    })
    .await
}

fn check(keyspace: &MapKeyspace, times: &RangeInclusive<u64>, is_own: bool) -> Result<(), Failure> {
    let (first, last) = (*times.start(), *times.end());
    let refuse = |cause: String, log_time| {
        let message = format!("the change history of keyspace {} {cause}", keyspace.name);
        Err(Failure { log_time, ..Failure::of(Reason::Compacted, message) })
    };
    let hides = |period: &&UnknownPeriod| {
        if period.is_open() {
            // Any other time may be a cut or a checkpoint of the standby.
            let is_foreign = first < keyspace.standby_since || first & TIME_OF_DAY == TIME_OF_DAY;
            period.contains(first) && is_foreign
        } else {
            period.contains(first) || (first..last).contains(&period.after)
        }
    };
    if let Some(period) = keyspace.unknown_periods.iter().rfind(hides).filter(|_| !is_own) {
        let next = if period.is_open() { keyspace.standby_since } else { period.until };
        return refuse(describe(period), next);
    }
    // The shard of a newly listed value claims that it was always empty. That need not be true of a
    // dropped keyspace of this name, or of the source of a restore.
    let has_predecessor = keyspace.partitioner() == Partitioner::List && keyspace.min_revision > 0;
    if has_predecessor && first < keyspace.created {
        let created = LogTime(keyspace.created);
        return refuse(
            format!("starts with its creation at {created}; use a later time"),
            created.0,
        );
    }
    Ok(())
}

fn describe(period: &UnknownPeriod) -> String {
    if period.is_open() {
        return "has the times of a mirror's imports, not those of the writes; read from the \
                source, or at the standby_time of `kvctl mirror status -o json`"
            .into();
    }
    let times = match (period.after, LogTime(period.until)) {
        (0, until) => format!("before {until}"),
        (after, until) => format!("between {} and {until}", LogTime(after)),
    };
    if period.recovery {
        format!("may lack writes {times}, when the cluster was recovered; use a later time")
    } else {
        format!(
            "lacks the times of the writes {times}, when it ceased to be a standby; use a later \
             time, or the cluster that was its source"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the later time that a refusal names.
    fn refusal(keyspace: &MapKeyspace, times: RangeInclusive<u64>) -> Option<u64> {
        check(keyspace, &times, false).err().map(|failure| failure.log_time)
    }

    #[test]
    fn a_standby_answers_only_for_its_own_times() {
        let mut keyspace = MapKeyspace { standby_since: 20, ..Default::default() };
        keyspace.open_unknown_period(0, 15);
        let answers = [10, 15, 20, 30, TIME_OF_DAY].map(|at| refusal(&keyspace, at..=u64::MAX));
        assert_eq!(answers, [Some(20), None, None, None, Some(20)]);
    }

    #[test]
    fn a_former_standby_answers_for_its_checkpoint_and_its_times_as_a_primary() {
        let mut keyspace = MapKeyspace::default();
        keyspace.open_unknown_period(20, 35);
        keyspace.close_unknown_period(40);
        let answers = [20, 21, 35, 39, 40].map(|at| refusal(&keyspace, at..=at));
        assert_eq!(answers, [None, Some(40), None, Some(40), None]);
        let watches = [10..=20, 10..=21, 10..=50, 35..=50].map(|it| refusal(&keyspace, it));
        assert_eq!(watches, [None, Some(40), Some(40), None]);
        assert_eq!(check(&keyspace, &(21..=50), true), Ok(()));
    }

    #[test]
    fn no_time_becomes_known_when_periods_are_merged() {
        let mut keyspace = MapKeyspace::default();
        let starts = (10..200).step_by(10);
        for after in starts.clone() {
            keyspace.open_unknown_period(after, 0);
            keyspace.close_unknown_period(after + 2);
        }
        assert_eq!(keyspace.unknown_periods.len(), 8);
        assert!(starts.map(|it| it + 1).all(|at| refusal(&keyspace, at..=at).is_some()));
        assert_eq!(refusal(&keyspace, 185..=185), None);
    }

    #[test]
    fn a_list_keyspace_does_not_answer_for_its_predecessor() {
        let partitioner = Partitioner::List.into();
        let mut keyspace = MapKeyspace { partitioner, created: 20, ..Default::default() };
        assert_eq!(refusal(&keyspace, 10..=10), None);
        keyspace.min_revision = 7;
        assert_eq!([10, 20].map(|at| refusal(&keyspace, at..=at)), [Some(20), None]);
    }
}
