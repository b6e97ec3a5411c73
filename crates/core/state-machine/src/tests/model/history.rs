//! The model of the change history: the differences between consecutive states, kept forever.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_proto::raft::v1::{Command, command::Action};
use quorate_proto::v1::ChangeCause;

use crate::history::{ChangeEvent, ChangePosition, HistoryError, PastRows, read_changes};
use crate::tests::build::Shard;
use crate::{LogTime, Record};

#[derive(Default)]
pub struct History(Vec<ChangeEvent>);

impl History {
    /// Notes the effects of the command that the shard has just applied.
    pub fn observe(&mut self, before: &BTreeMap<Bytes, Record>, command: &Command, shard: &Shard) {
        let (time, cause) = match command.action.as_ref().unwrap() {
            Action::Resolve(it) => (LogTime(it.resolutions[0].commit_time), ChangeCause::Write),
            Action::Tick(_) => (shard.now(), ChangeCause::Ttl),
            Action::Lease(_) => (shard.now(), ChangeCause::Lease),
            _ => (shard.now(), ChangeCause::Write),
        };
        let (after, revision) = (shard.records(), shard.index);
        for key in BTreeSet::from_iter(before.keys().chain(after.keys()).cloned()) {
            let (previous, record) = (before.get(&key).cloned(), after.get(&key).cloned());
            if previous != record {
                self.0.push(ChangeEvent {
                    key,
                    time,
                    revision,
                    position: 0,
                    cause,
                    record,
                    previous,
                });
            }
        }
        self.0.sort_by_key(|event| (event.time, event.key.clone()));
    }

    /// Compares the shard's changes, and its state at every readable time, with the model.
    pub fn check(&self, shard: &Shard) {
        let watermark = shard.watermark();
        let (point, resolved) = (watermark.history.compacted, watermark.resolved_time(b"", b""));
        match PastRows::new(shard.rows.clone(), 0, LogTime(point.0.saturating_sub(1))) {
            Err(HistoryError::NotRecording) => return assert!(!watermark.history.recording),
            Err(HistoryError::Compacted { point: reported }) => assert_eq!(reported, point),
            other => panic!("{other:?}"),
        }
        let span = &shard.machine.ownership().unwrap().span;
        let own = Vec::from_iter(self.0.iter().filter(|it| span.contains(&it.key)).cloned());
        let readable = own.iter().filter(|it| point < it.time && it.time <= resolved);

        let mut position = ChangePosition::after(point);
        for event in readable.clone() {
            let page = read_changes(&shard.rows, 0, &position, resolved, 0).unwrap();
            assert_eq!(page.events, std::slice::from_ref(event));
            position = page.next;
        }
        let page = read_changes(&shard.rows, 0, &position, resolved, 0).unwrap();
        assert_eq!((page.events, page.next), (vec![], ChangePosition::after(resolved.max(point))));

        for at in readable.map(|event| event.time).chain([point]).filter(|at| *at <= resolved) {
            check_state(shard, &own, at);
        }
    }
}

fn check_state(shard: &Shard, events: &[ChangeEvent], at: LogTime) {
    let mut state = BTreeMap::from_iter(events.iter().map(|it| (it.key.clone(), None)));
    for event in events.iter().filter(|event| event.time <= at) {
        state.insert(event.key.clone(), event.record.clone());
    }
    let past = PastRows::new(shard.rows.clone(), 0, at).unwrap();
    for (key, record) in &state {
        assert_eq!(past.get(key).unwrap(), *record, "{key:?} at {at}");
    }
    let scan = |start: &[u8], end: &[u8], reverse| {
        let rows = past.scan(start, end, reverse).map(Result::unwrap);
        let rows = rows.map(|(key, it)| (key.clone(), it.map(|it| shard.load(&key, it))));
        Vec::from_iter(rows.filter(|(_, record)| record.is_some()))
    };
    let mut present = Vec::from_iter(state.into_iter().filter(|(_, record)| record.is_some()));
    assert_eq!([scan(b"", b"c", false), scan(b"c", b"", false)].concat(), present);
    present.reverse();
    assert_eq!(scan(b"", b"", true), present);
}
