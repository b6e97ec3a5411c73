//! Acknowledgement levels: copies, the loss window, and flushes.

use quorate_checker::{
    Ack, AckCounts, Connectivity, Durability, EarlyEntry, Event, FEWER_VOTERS, Fault, FaultState,
    Header, History, Level, Options, Report, Request, Response, Row, Verdict, check,
};

use crate::anomalies::{at, did, finds_in, get, history_with, put};

const LAG: u64 = 100;

fn history(events: Vec<Vec<Event>>) -> History {
    let header = Header { replicas: Some(3), async_lag_ns: Some(LAG), ..Header::new("acks") };
    history_with(header, events)
}

fn finds(expected: &[&str], events: Vec<Vec<Event>>) -> Report {
    finds_in(expected, &history(events))
}

/// A write of entry 9 by node 1, from time 10 to 20.
fn write(asked: Ack, ack: Ack, copies: u32, replicas: u32) -> Vec<Event> {
    let durability = Some(Durability { ack, copies, replicas });
    let answer = Response { durability, ..at(Level::Linearizable, 9, vec![Row::at("x", 9)]) };
    did(0, (10, 20), Request { ack: asked, ..put("x", 1).into() }, answer)
}

fn partition(from: u64, to: u64, sides: &[&[u64]]) -> Vec<Event> {
    let sides = sides.iter().map(|side| side.to_vec()).collect();
    let changes = [Connectivity { at: from, sides }, Connectivity { at: to, sides: Vec::new() }];
    changes.map(Event::Connectivity).into()
}

/// An early write in term 1 of shard 1, which takes one nanosecond.
fn early(key: &str, begun: u64, index: u64, uncommitted_ns: u64) -> Vec<Event> {
    let answer = Response {
        durability: Some(Durability { ack: Ack::Leader, copies: 1, replicas: 3 }),
        early: Some(EarlyEntry { shard: 1, term: 1, index, node: 1, uncommitted_ns }),
        ..Response::default()
    };
    did(1, (begun, begun + 1), Request { ack: Ack::Leader, ..put(key, 1).into() }, answer)
}

fn read(begun: u64, index: u64, row: Row) -> Vec<Event> {
    did(2, (begun, begun + 1), get(&row.key), at(Level::Linearizable, index, vec![row]))
}

fn final_reads(rows: impl IntoIterator<Item = Row>) -> Vec<Event> {
    (500..).step_by(2).zip(rows).flat_map(|(begun, row)| read(begun, 50, row)).collect()
}

fn flush(confirmed: &[&str]) -> Vec<Event> {
    let confirmed = confirmed.iter().map(|key| (*key).to_owned()).collect();
    did(1, (300, 301), Request::flush(), Response { confirmed, ..Response::default() })
}

#[test]
fn copies_match_the_level_and_the_replication_factor() {
    assert_eq!(finds(&[], vec![write(Ack::All, Ack::All, 3, 3)]).acks.all, 1);
    finds(&[], vec![write(Ack::Leader, Ack::Quorum, 2, 3)]);
    finds(&["weaker than asked"], vec![write(Ack::All, Ack::Quorum, 2, 3)]);
    finds(&["too few copies"], vec![write(Ack::Quorum, Ack::Quorum, 1, 3)]);
    finds(&["too few copies"], vec![write(Ack::All, Ack::All, 3, 4)]);
    finds(&["too few copies"], vec![write(Ack::All, Ack::All, 2, 2)]);
    finds(&["copies overstated"], vec![write(Ack::All, Ack::All, 4, 3)]);
}

#[test]
fn only_a_recovered_shard_has_fewer_voters_and_only_until_it_is_rebuilt() {
    let recovery = |from, to| {
        let mark = |(at, state)| {
            let (kind, target) = (FEWER_VOTERS.to_owned(), String::new());
            Event::Fault(Fault { at, kind, target, state, restarts: Vec::new() })
        };
        Vec::from([(from, FaultState::Installed), (to, FaultState::Undone)].map(mark))
    };
    let alone = || write(Ack::Quorum, Ack::Quorum, 1, 1);
    finds(&[], vec![alone(), recovery(5, 15)]);
    finds(&["too few copies"], vec![alone(), recovery(5, 8), recovery(25, 30)]);
    finds(&["too few copies"], vec![read(1, 4, Row::absent("x")), alone(), recovery(5, 15)]);
    finds(&["too few copies"], vec![write(Ack::Quorum, Ack::Quorum, 1, 3), recovery(5, 15)]);
}

#[test]
fn a_voter_that_is_unreachable_throughout_has_no_copy() {
    let all = || write(Ack::All, Ack::All, 3, 3);
    finds(&["copies overstated"], vec![all(), partition(5, 25, &[&[1, 2]])]);
    finds(&[], vec![all(), partition(15, 25, &[&[1, 2]])]);
    finds(&[], vec![all(), partition(5, 15, &[&[1, 2]])]);

    let quorum = || write(Ack::Quorum, Ack::Quorum, 2, 3);
    finds(&["copies overstated"], vec![quorum(), partition(5, 25, &[&[1], &[2, 3]])]);
    let report = finds(&[], vec![quorum(), partition(5, 25, &[&[3], &[1, 2]])]);
    assert_eq!(report.acks.with_voter_unreachable, 1);
}

#[test]
fn lost_writes_span_at_most_the_lag() {
    let lost = |apart: u64, claimed| {
        let reads = final_reads(["a", "b"].map(Row::absent));
        vec![early("a", 0, 5, 0), early("b", 1 + apart, 6, claimed), reads]
    };
    let AckCounts { lost: count, lossy_failovers, widest_loss_ns, .. } =
        finds(&[], lost(90, 95)).acks;
    assert_eq!((count, lossy_failovers, widest_loss_ns), (2, 1, 90));
    finds(&["loss window exceeded"], lost(LAG + 1, 95));
    finds(&["lag understated"], lost(90, 80));
    finds(&["loss window exceeded"], vec![early("a", 0, 5, LAG + 1)]);
}

#[test]
fn only_a_suffix_of_a_term_is_lost() {
    let then = |rows| vec![early("a", 0, 5, 0), early("b", 2, 6, 3), final_reads(rows)];
    finds(&[], then([Row::value("a", 5, 1), Row::absent("b")]));
    finds(&["lost write"], then([Row::absent("a"), Row::value("b", 6, 1)]));
    finds(&["bad revision"], then([Row::value("a", 7, 1), Row::absent("b")]));

    let lost = || [early("a", 0, 5, 0), final_reads([Row::absent("a")])].concat();
    finds(&["lost write"], vec![lost(), write(Ack::Quorum, Ack::Quorum, 2, 3)]);
    for (term, expected) in [(1, &["lost write"][..]), (2, &[])] {
        let mut history = history(vec![lost()]);
        let log = format!(r#"{{"shard":1,"index":5,"term":{term}}}"#);
        history.resolve(log.as_bytes()).expect("a log");
        finds_in(expected, &history);
    }
}

#[test]
fn a_flushed_write_is_visible_and_never_lost() {
    let (write, survives) = (|| early("a", 0, 5, 0), || final_reads([Row::value("a", 5, 1)]));
    let missed = |begun| read(begun, 4, Row::absent("a"));
    assert_eq!(finds(&[], vec![write(), missed(200), flush(&["a"]), survives()]).acks.flushed, 1);
    finds(&["flushed write lost"], vec![write(), flush(&["a"]), missed(400), survives()]);
    finds(&["flushed write lost"], vec![write(), flush(&["a"]), final_reads([Row::absent("a")])]);
    finds(&[], vec![write(), flush(&[]), final_reads([Row::absent("a")])]);
}

#[test]
fn a_run_that_should_lose_writes_and_does_not_is_inconclusive() {
    // At index 4 the write may still commit.
    for (index, verdict) in [(4, Verdict::Unknown), (5, Verdict::Valid)] {
        let mut history = history(vec![early("a", 0, 5, 0), read(9, index, Row::absent("a"))]);
        history.header.asked.loss = true;
        assert_eq!(check(&history, &Options::default()).verdict, verdict);
    }
}

#[test]
fn acknowledgements_survive_a_round_trip_through_a_file() {
    let history = history(vec![early("a", 0, 5, 0), partition(5, 25, &[&[1]]), flush(&["a"])]);
    let mut file = Vec::new();
    history.write(&mut file).expect("written");
    assert_eq!(History::read(&file[..]).expect("read"), history);
}
