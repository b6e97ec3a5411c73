//! The rules of watches.

use super::*;
use crate::Action;
use crate::coordination::{Change, Watch};

/// The key, value and time of an event.
type Event = (&'static str, Option<i64>, u64);

const A1: Event = ("a", Some(1), 10);
const B2: Event = ("b", Some(2), 10);
const A3: Event = ("a", Some(3), 20);

fn change((key, value, time): Event) -> Change {
    Change { row: version(key, value, time), previous: None, expired: false }
}

impl Script {
    fn watch(self, watch: Watch) -> Script {
        self.done(Call::Watch(Watch { after: 1, ..watch }))
    }

    fn receive(self, progress: u64, events: &[Event]) -> Script {
        let events = events.iter().copied().map(change).collect();
        self.ok(Call::Receive, Reply { events, ..Reply::at(progress) })
    }

    fn receive_one(self, change: Change) -> Script {
        let time = change.row.time;
        self.ok(Call::Receive, Reply { events: vec![change], ..Reply::at(time) })
    }

    fn expire(self, key: &'static str) -> Script {
        self.receive_one(Change { expired: true, ..change((key, None, 30)) })
    }
}

/// Writes `A1` and `B2` in a transaction, and then `A3` with a TTL.
fn written() -> Script {
    Script::new(Subject::Watch)
        .ok(Call::ReadFresh, Reply::at(1))
        .ok(Call::Write(puts(&[("a", 1), ("b", 2)])), Reply { cross_shard: true, ..Reply::at(10) })
        .ok(Call::Write(Write { expires: true, ..puts(&[("a", 3)]) }), Reply::at(20))
}

fn watched() -> Script {
    written().watch(Watch::default())
}

fn caught_up() -> Script {
    watched().receive(20, &[A1, B2, A3])
}

fn ordered() -> Watch {
    Watch { ordered: true, ..Watch::default() }
}

fn delete(key: &str) -> Call {
    Call::Write(Write { steps: vec![Step::new(key, Action::Delete)], ..Write::default() })
}

#[test]
fn a_valid_run_resumes_and_watches_most_changes() {
    let script = caught_up().expire("a").by(1).watch(ordered()).receive(10, &[A1, B2]);
    let script = script.read(30, &[("b", 2, 10)]).read(1, &[]);
    script.is(Verdict::Unknown);
    let script = script.done(Call::Resume);
    script.is(Verdict::Valid);
    (40..45).fold(script, |it, time| it.ok(delete("b"), Reply::at(time))).is(Verdict::Unknown);
}

#[test]
fn a_resumed_watch_repeats_nothing() {
    watched()
        .receive(1, &[A1])
        .done(Call::Resume)
        .receive(10, &[A1, B2])
        .finds(&["duplicate event"]);
}

#[test]
fn events_are_ordered_by_key_or_globally() {
    watched().receive(1, &[A3, A1]).finds(&["reordered event"]);
    for events in [[A1, A3, B2], [B2, A1, A3]] {
        watched().receive(20, &events).finds(&[]);
        written().watch(ordered()).receive(1, &events).finds(&["reordered event"]);
    }
}

#[test]
fn progress_is_final() {
    watched().receive(10, &[A1]).receive(10, &[B2]).finds(&["event behind progress", "lost event"]);
    caught_up().receive(19, &[]).finds(&["progress went back"]);
}

#[test]
fn a_watch_has_only_its_keys() {
    let script = || written().watch(Watch { prefix: "b".into(), ..Watch::default() });
    script().receive(20, &[B2]).read(10, &[("a", 1, 10), ("b", 2, 10)]).finds(&[]);
    script().receive(20, &[A1, B2]).finds(&["unwatched key"]);
}

#[test]
fn every_acknowledged_write_appears() {
    watched().receive(20, &[B2, A3]).finds(&["lost event"]);
    caught_up().ok(delete("b"), Reply::at(30)).receive(30, &[]).finds(&["lost event"]);
    caught_up().ok(delete("absent"), Reply::at(30)).receive(30, &[]).finds(&[]);
}

#[test]
fn what_one_watcher_sees_reaches_the_others() {
    let second = caught_up().expire("a").by(1).watch(ordered());
    second.receive(30, &[A1, B2, A3]).finds(&["lost event"]);
}

#[test]
fn a_transaction_of_unknown_outcome_appears_whole_and_once_or_not_at_all() {
    let script = || caught_up().unknown(Call::Write(puts(&[("c", 4), ("d", 5)])));
    let (c, d) = (("c", Some(4), 30), ("d", Some(5), 30));
    script().receive(40, &[]).finds(&[]);
    script().receive(40, &[c, d]).finds(&[]);
    script().receive(40, &[c]).finds(&["lost event"]);
    script().receive(40, &[c, d, ("c", Some(4), 35)]).finds(&["invented event"]);
}

#[test]
fn every_event_has_a_cause() {
    let failed = caught_up().fail(Call::Write(puts(&[("c", 4)])), "NO_LEADER");
    failed.receive(30, &[("c", Some(4), 30)]).finds(&["invented event"]);
    caught_up().expire("b").finds(&["invented event"]);
    caught_up().receive(30, &[("b", None, 30)]).finds(&["invented event"]);
    caught_up().unknown(delete("b")).receive(30, &[("b", None, 30)]).finds(&[]);
}

#[test]
fn each_event_follows_the_previous_value() {
    let script = || written().watch(Watch { previous: true, ..ordered() }).receive(10, &[A1, B2]);
    script().receive_one(Change { previous: Some(1), ..change(A3) }).finds(&[]);
    script().receive_one(Change { previous: Some(9), ..change(A3) }).finds(&["gap"]);
    caught_up().unknown(delete("c")).receive(30, &[("c", None, 30)]).finds(&["gap"]);
}

#[test]
fn the_copy_equals_a_scan_at_the_same_cut() {
    let (a, b) = (("a", 1, 10), ("b", 2, 10));
    caught_up().read(19, &[a, b]).finds(&[]);
    caught_up().read(20, &[a, b]).finds(&["copy differs"]);
    caught_up().read(19, &[a]).finds(&["copy differs"]);
    caught_up().read(19, &[a, b, ("c", 4, 15)]).finds(&["copy differs"]);
}
