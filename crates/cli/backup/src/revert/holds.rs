//! Decides what the holds of reverts keep.
//!
//! Each revert renews the shared hold. If that also kept its oldest time, regular reverts would
//! keep all changes forever. The older time therefore goes to a second hold, which nothing renews.

use std::time::Duration;

use quorate_client::api::{HistoryHold, HoldRequest, MapKeyspace};
use quorate_client::keyspace::{EARLIER_REVERT_HOLD, REVERT_HOLD};
use quorate_client::limits::{HOLDS_MAX, TTL_MIN};

/// Returns the time of the shared hold for a revert that needs the changes after `time`, and the
/// request that first takes over an older one.
pub(super) fn plan(keyspace: &MapKeyspace, time: u64, now_ms: u64) -> (u64, Option<HoldRequest>) {
    let find = |name: &str| keyspace.holds.iter().find(|hold| hold.name == name);
    let is_needed = |it: &&HistoryHold| it.time < time && now_ms < it.expires_at_ms;
    let Some(shared) = find(REVERT_HOLD).filter(is_needed) else { return (time, None) };
    if find(EARLIER_REVERT_HOLD).is_some() {
        return (shared.time, None);
    }
    let ttl = Duration::from_millis(shared.expires_at_ms - now_ms).max(TTL_MIN);
    // It must not evict the hold of a backup.
    let earlier = (keyspace.holds.len() < HOLDS_MAX).then(|| HoldRequest {
        keyspaces: vec![keyspace.name.clone()],
        name: EARLIER_REVERT_HOLD.into(),
        time: shared.time,
        ttl: ttl.try_into().ok(),
        trailing: true,
        ..Default::default()
    });
    (time, earlier)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    fn hold(name: &str, time: u64, expires_at_ms: u64) -> HistoryHold {
        HistoryHold { name: name.into(), time, expires_at_ms, ..Default::default() }
    }

    #[test]
    fn regular_reverts_keep_their_cuts_for_one_to_three_hours() {
        for step in [HOUR / 60, HOUR / 3, HOUR * 9 / 10] {
            let mut keyspace = MapKeyspace::default();
            let times = (1..500).map(|number| number * step);
            for now in times.clone() {
                keyspace.holds.retain(|it| now < it.expires_at_ms);
                let (time, earlier) = plan(&keyspace, now, now);
                keyspace.holds.retain(|it| it.name != REVERT_HOLD);
                keyspace.holds.push(hold(REVERT_HOLD, time, now + HOUR));
                keyspace.holds.extend(earlier.map(|it| {
                    hold(&it.name, it.time, now + it.ttl.unwrap().seconds.unsigned_abs() * 1_000)
                }));
                let kept = keyspace.holds.iter().map(|it| it.time).min().unwrap();
                assert!(kept <= times.clone().find(|time| now < time + HOUR).unwrap());
                assert!(now - kept <= 3 * HOUR);
            }
        }
    }

    #[test]
    fn an_older_time_evicts_no_hold() {
        let mut holds = vec![hold("backup", 1, HOUR); HOLDS_MAX];
        holds[0].name = REVERT_HOLD.into();
        assert_eq!(plan(&MapKeyspace { holds, ..Default::default() }, 5, 9), (5, None));
    }
}
