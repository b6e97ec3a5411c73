//! The rules of leases and locks.

use super::*;
use crate::coordination::{FENCED, NO_LEASE, Tenure, WRONG_CLOCKS};
use crate::{Fault, FaultState};

const LEASED: (&str, i64, u64) = ("leased", 0, 1);

fn tenure(fence: u64) -> Tenure {
    Tenure { lock: "lock".into(), fence }
}

fn count(value: i64, fence: u64) -> Call {
    Call::Write(Write { guard: Some(tenure(fence)), ..puts(&[("count", value)]) })
}

fn attach() -> Call {
    Call::Write(Write { lease: Some(1), ..puts(&[("leased", 0)]) })
}

impl Script {
    fn grant(self, id: u64) -> Script {
        self.ok(Call::Grant(2_000), Reply { id, ..Reply::default() })
    }

    fn acquire(self, lease: u64, fence: u64) -> Script {
        let reply = Reply { id: fence, ..Reply::default() };
        self.ok(Call::Acquire { lock: "lock".into(), lease }, reply)
    }

    fn skew(mut self) -> Script {
        for state in [FaultState::Installed, FaultState::Undone] {
            let (kind, target, restarts) = (WRONG_CLOCKS.into(), String::new(), Vec::new());
            self.history.faults.push(Fault { at: self.now, kind, target, state, restarts });
        }
        self
    }
}

fn leased() -> Script {
    Script::new(Subject::Lock).grant(1).done(attach())
}

fn held() -> Script {
    leased().ok(Call::Scan, rows(&[LEASED])).acquire(1, 10)
}

fn overtaken() -> Script {
    held().wait(3).grant(2).acquire(2, 20)
}

#[test]
fn a_valid_run_fences_a_paused_holder_and_reads_the_counters() {
    let across = Reply { cross_shard: true, ..Reply::default() };
    let script = overtaken().done(count(1, 20)).ok(count(2, 20), across).done(Call::Scan);
    let finish = |script: Script| script.ok(Call::LastScan, rows(&[("count", 2, 1)]));
    finish(script.clone()).is(Verdict::Unknown);
    let script = script.fail(count(1, 10), FENCED);
    script.is(Verdict::Unknown);
    finish(script).is(Verdict::Valid);
}

#[test]
fn a_write_succeeds_exactly_while_its_holder_has_the_lock() {
    overtaken().done(count(1, 10)).finds(&["stale holder wrote"]);
    overtaken().done(count(1, 10)).concurrently().finds(&[]);
    for end in [Call::Release(tenure(10)), Call::Revoke(1)] {
        held().done(end).done(count(1, 10)).finds(&["stale holder wrote"]);
    }
    held().fail(count(1, 10), FENCED).finds(&["holder fenced"]);
}

#[test]
fn the_counter_is_exact() {
    held().done(count(1, 10)).done(count(1, 10)).finds(&["lost increment"]);
    let script = || held().done(count(1, 10)).unknown(count(2, 10)).wait(3);
    let ends_at = |value| script().ok(Call::LastScan, rows(&[("count", value, 1)]));
    for value in [1, 2] {
        ends_at(value).finds(&[]);
    }
    for value in [0, 3] {
        ends_at(value).finds(&["wrong count"]);
    }
}

#[test]
fn fences_grow() {
    held().wait(3).grant(2).acquire(2, 10).finds(&["fence did not grow"]);
    held().wait(3).grant(2).acquire(2, 9).finds(&["fence did not grow", "two holders"]);
}

#[test]
fn a_lock_has_one_holder() {
    held().grant(2).acquire(2, 20).finds(&["two holders"]);
    held().unknown(Call::Release(tenure(10))).grant(2).acquire(2, 20).finds(&[]);
}

#[test]
fn a_lease_lasts_for_its_ttl_after_each_renewal() {
    let renewed = || leased().wait(5).done(Call::Renew(1));
    renewed().wait(1).fail(Call::Renew(1), NO_LEASE).finds(&["lease ended early"]);
    renewed().wait(2).fail(Call::Renew(1), NO_LEASE).finds(&[]);
}

#[test]
fn an_ended_lease_is_of_no_use() {
    for ended in [leased().done(Call::Revoke(1)), leased().wait(3).fail(Call::Renew(1), NO_LEASE)] {
        ended.clone().done(Call::Revoke(1)).acquire(1, 0).finds(&[]);
        ended.clone().done(Call::Renew(1)).finds(&["lease revived"]);
        ended.clone().done(attach()).finds(&["lease revived"]);
        ended.acquire(1, 10).finds(&["lease revived"]);
    }
}

#[test]
fn a_key_lasts_as_long_as_its_lease() {
    leased().wait(1).done(Call::Scan).finds(&["leased key lost"]);
    leased().wait(3).done(Call::Scan).finds(&[]);
    leased().unknown(Call::Revoke(1)).done(Call::Scan).finds(&[]);
    leased().done(Call::Revoke(1)).ok(Call::Scan, rows(&[LEASED])).finds(&["leased key remains"]);
    leased().wait(30).ok(Call::LastScan, rows(&[LEASED])).finds(&["leased key remains"]);
}

#[test]
fn wrong_clocks_excuse_only_the_timing_of_the_leases_that_they_overlap() {
    leased().skew().done(Call::Scan).finds(&[]);
    leased().skew().wait(30).ok(Call::LastScan, rows(&[LEASED])).finds(&[]);
    leased().skew().done(Call::Scan).done(Call::Renew(1)).finds(&["leased key lost"]);
    let later = Script::new(Subject::Lock).skew().wait(30).grant(1).done(attach());
    later.done(Call::Scan).finds(&["leased key lost"]);
}
