//! The rules of holds, modes and checkpoints.

use std::time::Duration;

use quorate_proto::keyspace::STANDBY_HOLD;
use quorate_proto::limits::{HOLDS_MAX, MIN_REVISION_MAX, TTL_MAX};
use quorate_proto::raft::v1::StoredMirrors;
use quorate_proto::v1::KeyspaceMode::{self, Active, Promoting, ReadOnly, Restoring, Standby};
use quorate_proto::v1::{
    ClusterMap, CrdtType, Failure, HoldRequest, MapKeyspace, MirrorCheckpoint, Reason,
    SetModeRequest, UnknownPeriod,
};
use quorate_proto::version::{GAP_LEVEL, PERIOD_LEVEL};
use quorate_state_machine::LogTime;

use super::holds::HoldChange;
use super::{mirrors, modes, periods};

const NOW: LogTime = LogTime(1 << 50);

/// A map with the keyspace `a`.
fn map_in(mode: KeyspaceMode) -> ClusterMap {
    let (name, mode) = ("a".to_owned(), mode.into());
    let keyspace = MapKeyspace { id: 1, name, mode, mode_epoch: 5, ..Default::default() };
    ClusterMap { keyspaces: vec![keyspace], ..Default::default() }
}

fn holding(name: &str, seconds: u64) -> HoldRequest {
    let ttl = Duration::from_secs(seconds).try_into().ok();
    HoldRequest { keyspaces: vec!["a".into()], name: name.into(), ttl, ..Default::default() }
}

/// Applies a request, and returns the evicted holds.
fn hold(map: &mut ClusterMap, request: &HoldRequest) -> Result<Vec<String>, Failure> {
    let evicted;
    (map.keyspaces, evicted) = HoldChange::new(request, NOW, NOW)?.apply(map)?;
    Ok(evicted.into_iter().collect())
}

fn setting(map: &ClusterMap, mode: KeyspaceMode) -> SetModeRequest {
    let keyspaces = vec![map.keyspaces[0].version()];
    SetModeRequest { keyspaces, mode: mode.into(), ..Default::default() }
}

#[test]
fn a_renewal_keeps_the_time_and_the_last_backup() {
    let mut map = map_in(Active);
    for (time, backed_up, seconds, expected) in
        [(0, 0, 1, (NOW.0, 0)), (7, 9, 20, (7, 9)), (0, 8, 3, (7, 9))]
    {
        hold(&mut map, &HoldRequest { time, backed_up, ..holding("h", seconds) }).unwrap();
        let MapKeyspace { holds, backed_up, .. } = &map.keyspaces[0];
        assert_eq!((holds.len(), (holds[0].time, *backed_up)), (1, expected));
        assert_eq!(holds[0].expires_at_ms, NOW.millis() + seconds * 1_000);
    }
    let keyspaces = vec!["dropped".into(), "a".into()];
    hold(&mut map, &HoldRequest { keyspaces, release: true, ..holding("h", 1) }).unwrap();
    assert!(!map.keyspaces[0].records_changes());
}

#[test]
fn an_overrun_hold_keeps_nothing_until_its_owner_returns() {
    let (mut map, time) = (ClusterMap { cluster_version: GAP_LEVEL, ..map_in(Active) }, NOW.0 / 2);
    for (trailing, kept) in [(true, Some(time)), (false, None)] {
        hold(&mut map, &HoldRequest { time, trailing, ..holding("h", 9) }).unwrap();
        assert_eq!(map.keyspaces[0].held_after(), Some(time));
        map.keyspaces[0].holds[0].overrun = true;
        assert_eq!(map.keyspaces[0].held_after(), kept);
    }
    hold(&mut map, &holding("h", 9)).unwrap();
    assert_eq!(map.keyspaces[0].held_after(), Some(time));
}

#[test]
fn eviction_takes_the_first_to_expire_but_spares_the_standby() {
    let mut map = map_in(Standby);
    hold(&mut map, &holding(STANDBY_HOLD, 1)).unwrap();
    for number in (1..HOLDS_MAX as u64).chain([3]) {
        assert!(hold(&mut map, &holding(&format!("h{number}"), 100 - number)).unwrap().is_empty());
    }
    assert_eq!(hold(&mut map, &holding("brief", 1)).unwrap(), ["h7"]);
    let names: Vec<_> = map.keyspaces[0].holds.iter().map(|it| it.name.as_str()).collect();
    assert_eq!(names.join(" "), "brief h1 h2 h3 h4 h5 h6 standby");
}

#[test]
fn invalid_holds_name_their_field() {
    let on = |keyspaces| HoldRequest { keyspaces, ..holding("h", 1) };
    for (request, reason, field) in [
        (holding("", 1), Reason::BadRequest, "name"),
        (holding("a\nb", 1), Reason::BadRequest, "name"),
        (holding("h", 0), Reason::BadRequest, "ttl"),
        (holding("h", TTL_MAX.as_secs() + 1), Reason::BadRequest, "ttl"),
        (HoldRequest { time: u64::MAX, ..holding("h", 1) }, Reason::TimeAhead, "time"),
        (HoldRequest { backed_up: NOW.0 * 2, ..holding("h", 1) }, Reason::TimeAhead, "backed_up"),
        (on(vec!["b\n".into()]), Reason::BadKeyspace, "keyspaces"),
        (on(vec![String::new(), "default".into()]), Reason::BadRequest, "keyspaces"),
        (on((0..258).map(|it| it.to_string()).collect()), Reason::TooLarge, "keyspaces"),
    ] {
        let failure = hold(&mut map_in(Active), &request).unwrap_err();
        assert_eq!((failure.reason(), failure.field.as_str()), (reason, field));
        assert!(!failure.message.contains('\n'), "{failure:?}");
    }
    hold(&mut map_in(Active), &holding("h", TTL_MAX.as_secs())).unwrap();
}

#[test]
fn every_transition_is_allowed_refused_or_needs_an_empty_keyspace() {
    let all = [Active, ReadOnly, Standby, Promoting, Restoring];
    for (replace, expected) in [
        (false, ["aaere", "aaere", "aaaae", "aaeae", "aaera"]),
        (true, ["aaare", "aaare", "aaaae", "aaaae", "aaara"]),
    ] {
        let verdicts = all.map(map_in).map(|map| {
            String::from_iter(all.map(|new| {
                match modes::validate(&map, &SetModeRequest { replace, ..setting(&map, new) }) {
                    Ok(must_be_empty) if must_be_empty.is_empty() => 'a',
                    Ok(_) => 'e',
                    Err(_) => 'r',
                }
            }))
        });
        assert_eq!(verdicts, expected);
    }
}

#[test]
fn invalid_and_outdated_mode_changes_are_rejected() {
    let map = map_in(Active);
    let reason = |edit: fn(&mut SetModeRequest)| {
        let mut request = setting(&map, ReadOnly);
        edit(&mut request);
        modes::validate(&map, &request).err().map(|it| it.reason())
    };
    assert_eq!(reason(|it| it.min_revision = MIN_REVISION_MAX), None);
    assert_eq!(reason(|it| it.min_revision = MIN_REVISION_MAX + 1), Some(Reason::BadRequest));
    assert_eq!(reason(|it| it.mode = 99), Some(Reason::BadRequest));
    assert_eq!(reason(|it| it.keyspaces.extend_from_within(..)), Some(Reason::BadRequest));
    assert_eq!(reason(|it| it.keyspaces[0].id = 2), Some(Reason::WrongMode));
    assert_eq!(reason(|it| it.keyspaces[0].mode_epoch = 4), Some(Reason::WrongMode));
}

#[test]
fn the_standby_epoch_changes_only_on_entering_that_mode() {
    let mut map = map_in(Active);
    let steps = [(Standby, 50), (Standby, 40), (Promoting, 0), (Standby, 60)];
    let states = steps.map(|(mode, min_revision)| {
        let request = SetModeRequest { min_revision, ..setting(&map, mode) };
        let keyspace = &mut map.keyspaces[0];
        *keyspace = modes::apply(keyspace, &request, NOW);
        (keyspace.mode_epoch, keyspace.standby_epoch, keyspace.min_revision)
    });
    assert_eq!(states, [(6, 6, 50), (7, 6, 50), (8, 6, 50), (9, 9, 60)]);
}

#[test]
fn a_switchover_keeps_the_earlier_past_known_and_a_first_copy_does_not() {
    for (source_time, after, checkpoints) in [(7, 10, vec![15]), (0, 0, vec![])] {
        let mut map = ClusterMap { cluster_version: PERIOD_LEVEL, ..map_in(ReadOnly) };
        let mut stored = StoredMirrors::default();
        for (mode, now) in [(Standby, 10), (Promoting, 20), (Active, 30), (ReadOnly, 40)] {
            let mut new = modes::apply(&map.keyspaces[0], &setting(&map, mode), LogTime(now));
            periods::follow_mode(&map.keyspaces[0], &mut new, &stored, LogTime(now));
            map.keyspaces[0] = new;
            if mode == Standby {
                let keyspace = Some(map.keyspaces[0].version());
                let checkpoint = MirrorCheckpoint {
                    keyspace,
                    source_time,
                    standby_time: 15,
                    ..Default::default()
                };
                if let Some(widened) = periods::widen(&map, &checkpoint) {
                    map.keyspaces[0] = widened;
                }
                stored.checkpoints.insert(1, checkpoint);
            }
        }
        let expected = UnknownPeriod { after, until: 30, recovery: false, checkpoints };
        assert_eq!(map.keyspaces[0].unknown_periods, [expected]);
    }
}

#[test]
fn a_crdt_keyspace_has_no_holds_revisions_or_standby() {
    let mut map = map_in(Active);
    map.keyspaces[0].set_crdt_type(CrdtType::Counter);
    hold(&mut map, &HoldRequest { backed_up: 9, ..holding("h", 1) }).unwrap();
    let restore = SetModeRequest { min_revision: 9, ..setting(&map, Restoring) };
    let keyspace = modes::apply(&map.keyspaces[0], &restore, NOW);
    assert_eq!((keyspace.holds.len(), keyspace.backed_up, keyspace.min_revision), (0, 9, 0));
    let refusal = modes::validate(&map, &setting(&map, Standby)).unwrap_err();
    assert_eq!(refusal.reason(), Reason::ChangeRefused);
}

#[test]
fn checkpoints_are_ordered_by_epoch_and_sequence() {
    let (mut map, mut stored) = (map_in(Standby), StoredMirrors::default());
    for (epoch, sequence, expected) in [(5, 7, 7), (5, 6, 7), (5, 8, 8), (6, 1, 1)] {
        map.keyspaces[0].mode_epoch = epoch;
        let keyspace = Some(map.keyspaces[0].version());
        let checkpoint = MirrorCheckpoint { keyspace, sequence, ..Default::default() };
        mirrors::merge(&mut stored, &map, &[checkpoint]).unwrap();
        assert_eq!(stored.checkpoints[&1].sequence, expected);
    }
    mirrors::merge(&mut stored, &ClusterMap::default(), &[]).unwrap();
    assert!(stored.checkpoints.is_empty(), "the keyspace was dropped");
}
