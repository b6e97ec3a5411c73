//! A bad history for each check, next to a similar one that is allowed.

use crate::crdt::Change::{Count, Remove, Write};
use crate::crdt::CrdtKind::{Bounded, Counter, Lww, Register, Set};
use crate::crdt::*;
use crate::{
    Connectivity, FEWER_VOTERS, Fault, FaultState, Header, History, Operation, Options, Outcome,
    Report, Request, Response, Verdict, check,
};

const SECOND: u64 = 1_000_000_000;

/// A sequential history of one key on three nodes. Adjectives apply to the last operation.
#[derive(Clone)]
struct Script {
    history: History,
    now: u64,
    slots: u8,
}

fn script(kind: CrdtKind) -> Script {
    let header = Header { crdt: Some(kind), replicas: Some(3), ..Header::new("crdt") };
    Script { history: History::new(header), now: 0, slots: 0 }
}

/// A counter that has these slots and weights.
fn counter(updates: &[(u8, i8)]) -> Shown {
    let sum = |sign: i64| {
        updates.iter().map(|it| (amount(it.0, it.1) * sign).max(0).unsigned_abs()).sum()
    };
    Shown::Counter { increments: sum(1), decrements: sum(-1) }
}

fn set(members: &[u8], markers: &[u8]) -> Shown {
    Shown::Set { members: members.into(), markers: markers.into() }
}

fn values(slots: &[u8]) -> Shown {
    Shown::Values(slots.into())
}

impl Script {
    fn then(&self, change: impl FnOnce(&mut Script)) -> Script {
        let mut next = self.clone();
        next.now += SECOND;
        change(&mut next);
        next
    }

    fn op(&self, node: u64, action: CrdtAction, shown: Shown) -> Script {
        let (key, demand) = ("k".to_owned(), Demand::One);
        let request = CrdtRequest { key, action, node: Some(node), demand, session: None };
        let response = CrdtResponse { shown, node, writers: 3, involved: 1, ..Default::default() };
        self.then(|it| {
            it.slots += u8::from(request.update().is_some());
            it.history.operations.push(Operation {
                process: 0,
                begun: it.now,
                ended: it.now + 1,
                request: Request::from(request),
                outcome: Outcome::Ok(Response::from(response)),
                write: None,
                decision: None,
            });
        })
    }

    fn update(&self, node: u64, change: Change) -> Script {
        let action = CrdtAction::Update { slot: self.slots, change, context: false };
        self.op(node, action, Shown::Nothing)
    }

    fn replace(&self, node: u64, change: Change) -> Script {
        let action = CrdtAction::Update { slot: self.slots, change, context: true };
        self.op(node, action, Shown::Nothing)
    }

    fn read(&self, node: u64, shown: Shown) -> Script {
        self.op(node, CrdtAction::Read, shown)
    }

    fn last(&self, node: u64, shown: Shown) -> Script {
        self.op(node, CrdtAction::LastRead, shown)
    }

    fn edit(&self, change: impl FnOnce(&mut Operation)) -> Script {
        self.then(|it| change(it.history.operations.last_mut().unwrap()))
    }

    fn in_session(&self) -> Script {
        self.edit(|op| op.request.crdt.as_mut().unwrap().session = Some(0))
    }

    fn asking(&self, demand: Demand) -> Script {
        self.edit(|op| op.request.crdt.as_mut().unwrap().demand = demand)
    }

    fn claiming(&self, claim: impl FnOnce(&mut CrdtResponse)) -> Script {
        self.edit(|op| match &mut op.outcome {
            Outcome::Ok(response) => claim(response.crdt.as_mut().unwrap()),
            other => panic!("{other:?}"),
        })
    }

    fn failed(&self, reason: &str) -> Script {
        self.edit(|op| op.outcome = Outcome::Fail(reason.into()))
    }

    fn unknown(&self, reason: &str) -> Script {
        self.edit(|op| op.outcome = Outcome::Info(reason.into()))
    }

    fn sides(&self, sides: &[&[u64]]) -> Script {
        let sides = sides.iter().map(|side| side.to_vec()).collect();
        self.then(|it| it.history.connectivity.push(Connectivity { at: it.now, sides }))
    }

    fn fault(&self, kind: &str, node: u64) -> Script {
        let (kind, target, state) = (kind.into(), String::new(), FaultState::Installed);
        let restarts = vec![node];
        self.then(|it| it.history.faults.push(Fault { at: it.now, kind, target, state, restarts }))
    }

    /// Checks the history after a round trip through its file format.
    fn report(&self) -> Report {
        let mut file = Vec::new();
        self.history.write(&mut file).unwrap();
        check(&History::read(&file[..]).unwrap(), &Options::default())
    }

    #[track_caller]
    fn is_allowed(&self) {
        assert_eq!(self.report().findings, []);
    }

    #[track_caller]
    fn shows(&self, anomaly: &str) {
        let report = self.report();
        assert!(report.findings.iter().any(|it| it.anomaly == anomaly), "{report}");
    }
}

#[test]
fn an_acknowledged_update_counts_exactly_once() {
    let one = script(Counter).update(1, Count(3));
    assert_eq!(one.last(2, counter(&[(0, 3)])).report().verdict, Verdict::Valid);
    assert_eq!(one.read(2, counter(&[])).report().verdict, Verdict::Unknown);
    one.last(2, counter(&[])).shows("lost update");
    one.read(2, counter(&[(0, 3), (0, 3)])).shows("miscounted");
    one.unknown("timeout").last(2, counter(&[])).is_allowed();
    one.unknown(APPLIED).last(2, counter(&[])).shows("lost update");
    one.unknown("timeout").read(1, counter(&[(0, 3)])).last(2, counter(&[])).shows("lost update");
}

#[test]
fn a_lost_disk_excuses_only_its_single_copies() {
    let one = script(Counter).update(1, Count(3));
    one.fault(DISK_LOSS, 1).last(2, counter(&[])).is_allowed();
    one.fault(DISK_LOSS, 3).last(2, counter(&[])).shows("lost update");
    let two = one.claiming(|it| it.involved = 2);
    two.fault(DISK_LOSS, 1).last(2, counter(&[])).shows("lost update");
}

#[test]
fn nothing_is_invented() {
    let one = script(Register).update(1, Write(0));
    one.read(2, values(&[0])).is_allowed();
    one.read(2, values(&[0, 0])).shows("invented update");
    one.read(2, values(&[200])).shows("invented update");
    one.read(2, values(&[1])).update(2, Write(0)).shows("invented update");
    one.failed("JOURNAL_FULL").read(2, values(&[0])).shows("invented update");
    one.sides(&[&[1], &[2]]).update(1, Write(0)).read(2, values(&[0, 1])).shows("invented update");
    script(Set).update(1, Write(0)).read(1, set(&[0, 1], &[0])).shows("invented update");
}

#[test]
fn a_remove_takes_exactly_the_adds_that_it_saw() {
    let removed = script(Set).update(1, Write(7)).read(2, set(&[7], &[0])).replace(3, Remove(7));
    removed.last(1, set(&[], &[0, 1])).is_allowed();
    removed.last(1, set(&[7], &[0, 1])).shows("resurrected");
    let apart = script(Set).sides(&[&[1], &[2]]).update(1, Write(7)).update(2, Remove(7));
    apart.sides(&[]).last(3, set(&[7], &[0, 1])).is_allowed();
    apart.sides(&[]).last(3, set(&[], &[0, 1])).shows("lost add");
    let racing = script(Set).update(1, Write(7)).update(2, Remove(7));
    racing.last(3, set(&[], &[0, 1])).is_allowed();
    racing.read(2, set(&[], &[1])).last(3, set(&[], &[0, 1])).shows("lost add");
}

#[test]
fn a_register_keeps_exactly_the_concurrent_values() {
    let two = script(Register).update(1, Write(0)).update(2, Write(0));
    let replaced = two.read(1, values(&[0])).replace(1, Write(0));
    replaced.last(3, values(&[1, 2])).is_allowed();
    replaced.last(3, values(&[2])).shows("lost update");
    replaced.read(3, values(&[0, 2])).shows("resurrected");
}

#[test]
fn clocks_decide_only_between_concurrent_writes() {
    let first = script(Lww).update(1, Write(0));
    first.update(2, Write(0)).last(3, values(&[1])).is_allowed();
    first.update(2, Write(0)).last(3, values(&[0])).shows("lost update");
    first.last(3, values(&[])).shows("lost update");
    let skewed = first.fault("clock", 1);
    skewed.update(2, Write(0)).last(3, values(&[0])).is_allowed();
    skewed.read(2, values(&[0])).update(2, Write(0)).last(3, values(&[0])).shows("resurrected");
}

#[test]
fn sessions_and_replicas_never_go_back() {
    let one = script(Counter).update(1, Count(1));
    one.read(2, counter(&[])).in_session().is_allowed();
    one.in_session().read(2, counter(&[])).in_session().shows("session violated");
    let seen = one.read(3, counter(&[(0, 1)])).in_session();
    seen.read(2, counter(&[])).in_session().shows("session violated");
    seen.update(3, Count(1)).read(2, counter(&[(1, 1)])).shows("causality violated");
    seen.read(3, counter(&[])).shows("replica went back");
    seen.read(3, counter(&[])).claiming(|it| it.epoch = 9).is_allowed();
}

#[test]
fn exact_and_overlapping_reads_see_acknowledged_updates() {
    let two = script(Counter).update(1, Count(1)).claiming(|it| it.involved = 2);
    let stale = two.read(3, counter(&[]));
    stale.is_allowed();
    stale.claiming(|it| it.exact = true).shows("stale exact read");
    stale.claiming(|it| it.involved = 2).shows("stale quorum read");
}

#[test]
fn thresholds_are_right_and_stay_reached() {
    let ask = |script: &Script, reached| {
        let asked = script.op(1, CrdtAction::AtLeast(5), Shown::Reached(reached));
        asked.claiming(|it| it.is_final = reached)
    };
    let one = script(Counter).update(1, Count(1));
    ask(&one, true).is_allowed();
    ask(&one, false).shows("wrong threshold");
    ask(&script(Counter), true).shows("wrong threshold");
    ask(&one.unknown("timeout"), true).last(2, counter(&[])).shows("final answer retracted");
}

#[test]
fn a_sealed_key_never_changes() {
    let open = script(Register).update(1, Write(0)).unknown("timeout");
    let sealed = open.op(2, CrdtAction::Seal, Shown::Nothing);
    let read = sealed.read(2, values(&[])).claiming(|it| it.is_final = true);
    read.last(1, values(&[])).is_allowed();
    read.last(1, values(&[0])).shows("final answer retracted");
    read.update(3, Write(0)).shows("final answer retracted");
    sealed.update(3, Write(0)).shows("update after seal");
    sealed.update(3, Write(0)).failed("SEALED").is_allowed();
    open.update(3, Write(0)).failed("SEALED").shows("wrong error");
}

#[test]
fn a_bounded_counter_stays_at_or_above_zero() {
    let spent = script(Bounded).update(1, Count(3)).update(1, Count(-2));
    spent.update(2, Count(-2)).failed("BELOW_BOUND").is_allowed();
    spent.failed("BELOW_BOUND").shows("wrong error");
    spent.update(2, Count(-2)).last(3, counter(&[(0, 3), (1, -2), (2, -2)])).shows("bound broken");
}

#[test]
fn receipts_meet_the_request_and_claim_nothing_impossible() {
    let alone = script(Counter).sides(&[&[1], &[2, 3]]);
    let (update, read) = (alone.update(1, Count(1)), alone.read(1, counter(&[])));
    alone.update(2, Count(1)).claiming(|it| (it.involved, it.settled) = (2, true)).is_allowed();
    for demand in [Demand::Two, Demand::Majority, Demand::All, Demand::Settled] {
        update.asking(demand).claiming(|it| it.writers = 1).shows("weaker than asked");
    }
    read.asking(Demand::Exact).shows("weaker than asked");
    update.claiming(|it| it.involved = 2).shows("receipt overstated");
    update.claiming(|it| it.settled = true).shows("receipt overstated");
    read.claiming(|it| it.exact = true).shows("receipt overstated");
    read.claiming(|it| it.is_final = true).shows("receipt overstated");
}

#[test]
fn replicas_end_up_equal() {
    let maybe = script(Lww).update(1, Write(0)).unknown("timeout").last(1, values(&[]));
    maybe.last(2, values(&[])).is_allowed();
    maybe.last(2, values(&[0])).shows("replicas differ");
}

#[test]
fn an_isolated_node_acknowledges_updates() {
    let refused =
        script(Counter).sides(&[&[1], &[2], &[3]]).update(1, Count(1)).failed("NO_LEADER");
    assert_eq!(refused.last(1, counter(&[])).report().verdict, Verdict::Unknown);
    let later = refused.then(|it| it.now += UNAVAILABLE_NS).update(1, Count(1));
    assert_eq!(later.last(1, counter(&[(1, 1)])).report().verdict, Verdict::Valid);
    later.failed("NO_LEADER").shows("unavailable");
}

#[test]
fn a_recovery_excuses_a_lack_of_writers_but_no_update_of_a_returned_node() {
    let recovering = script(Counter).fault(FEWER_VOTERS, 2);
    recovering.update(1, Count(1)).failed(TOO_FEW_WRITERS).is_allowed();
    script(Counter).update(1, Count(1)).failed(TOO_FEW_WRITERS).shows("wrong error");
    recovering.update(2, Count(1)).fault(DISK_LOSS, 2).last(1, counter(&[])).is_allowed();
    recovering.fault(DISK_LOSS, 2).update(2, Count(1)).last(1, counter(&[])).shows("lost update");
}
