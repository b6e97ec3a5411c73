//! The rules of cuts and of the bank.

use super::*;
use crate::Action;

fn transfer(from: &str, to: &str) -> Call {
    let steps = vec![Step::new(from, Action::Add(-5)), Step::new(to, Action::Add(5))];
    Call::Write(Write { steps, ..Write::default() })
}

const FIRST: [(&str, i64, u64); 2] = [("a", -5, 10), ("b", 5, 10)];
const SECOND: [(&str, i64, u64); 2] = [("a", -10, 20), ("b", 10, 20)];

impl Script {
    fn transferred(self, result: [(&str, i64, u64); 2]) -> Script {
        let [(from, _, time), (to, ..)] = result;
        self.ok(transfer(from, to), Reply { time, cross_shard: true, ..rows(&result) })
    }
}

fn bank() -> Script {
    Script::new(Subject::Snapshot).transferred(FIRST)
}

#[test]
fn a_valid_run_reads_strict_and_past_cuts() {
    for (cut, verdict) in [(Call::StrictCut, Verdict::Valid), (Call::Cut, Verdict::Unknown)] {
        let script = bank().ok(cut, Reply::at(10)).read(10, &FIRST).transferred(SECOND);
        script.read(10, &FIRST).read(9, &[]).read(20, &SECOND).is(verdict);
    }
}

#[test]
fn a_cut_splits_no_transfer() {
    let script = || bank().unknown(transfer("a", "b"));
    script().read(20, &SECOND).finds(&[]);
    script().read(20, &[SECOND[0], FIRST[1]]).finds(&["wrong total"]);
}

#[test]
fn a_cut_has_exactly_the_transfers_up_to_its_time() {
    let script = || bank().transferred(SECOND).unknown(transfer("a", "b"));
    script().read(20, &FIRST).finds(&["wrong balance"]);
    script().read(19, &SECOND).finds(&["wrong balance"]);
    script().read(10, &[]).finds(&["wrong balance"]);
    bank().fail(transfer("a", "b"), "CONTENDED").read(20, &SECOND).finds(&["wrong balance"]);
}

#[test]
fn a_cut_reads_the_same_twice() {
    bank().unknown(transfer("a", "b")).read(25, &FIRST).read(25, &SECOND).finds(&["cut changed"]);
}

#[test]
fn a_fresh_cut_has_all_earlier_writes() {
    for call in [Call::Cut, Call::StrictCut, Call::ReadFresh] {
        let script = bank().ok(call, Reply::at(9));
        script.finds(&["stale cut"]);
        script.concurrently().finds(&[]);
    }
}

#[test]
fn a_cut_has_no_later_write() {
    bank().ok(Call::Cut, Reply::at(19)).transferred(SECOND).finds(&[]);
    bank().ok(Call::Cut, Reply::at(20)).transferred(SECOND).finds(&["write below a cut"]);
}

#[test]
fn only_a_strict_cut_respects_real_time() {
    let reversed = || bank().transferred([("c", -5, 7), ("d", 5, 7)]);
    reversed().ok(Call::Cut, Reply::at(7)).concurrently().finds(&[]);
    reversed().ok(Call::StrictCut, Reply::at(10)).concurrently().finds(&[]);
    reversed().ok(Call::StrictCut, Reply::at(7)).concurrently().finds(&["causal reverse"]);
}
