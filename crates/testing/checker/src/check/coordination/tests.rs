//! Small histories, each of which breaks one rule or comes close to it.

mod cuts;
mod locks;
mod watches;

use std::collections::BTreeSet;

use crate::coordination::{Call, Reply, Subject, Version, Write};
use crate::{Header, History, Operation, Options, Outcome, Report, Step, Verdict, check};

/// Builds a history of consecutive operations.
#[derive(Clone)]
struct Script {
    history: History,
    now: u64,
    process: u64,
}

impl Script {
    fn new(subject: Subject) -> Script {
        let header = Header { subject: Some(subject), ..Header::new("test") };
        Script { history: History::new(header), now: 0, process: 0 }
    }

    fn by(self, process: u64) -> Script {
        Script { process, ..self }
    }

    fn wait(self, seconds: u64) -> Script {
        Script { now: self.now + seconds * 1_000_000_000, ..self }
    }

    fn push(mut self, call: Call, outcome: Outcome) -> Script {
        self.history.operations.push(Operation {
            process: self.process,
            begun: self.now + 1,
            ended: self.now + 2,
            request: call.into(),
            outcome,
            write: None,
            decision: None,
        });
        Script { now: self.now + 2, ..self }
    }

    /// Makes the last operation concurrent with all earlier ones.
    fn concurrently(mut self) -> Script {
        let last = self.history.operations.last_mut().expect("an operation");
        (last.process, last.begun) = (u64::MAX, 0);
        self
    }

    fn ok(self, call: Call, reply: Reply) -> Script {
        self.push(call, Outcome::Ok(reply.into()))
    }

    fn done(self, call: Call) -> Script {
        self.ok(call, Reply::default())
    }

    fn fail(self, call: Call, reason: &str) -> Script {
        self.push(call, Outcome::Fail(reason.into()))
    }

    fn unknown(self, call: Call) -> Script {
        self.push(call, Outcome::Info("timeout".into()))
    }

    fn read(self, time: u64, found: &[(&str, i64, u64)]) -> Script {
        self.ok(Call::ReadAt(time), Reply { time, ..rows(found) })
    }

    /// Checks the history after a round trip through its file format.
    fn report(&self) -> Report {
        let mut file = Vec::new();
        self.history.write(&mut file).expect("written");
        check(&History::read(&file[..]).expect("a history"), &Options::default())
    }

    /// Asserts that exactly these anomalies are found.
    #[track_caller]
    fn finds(&self, anomalies: &[&str]) {
        let report = self.report();
        let found: BTreeSet<&str> = report.findings.iter().map(|it| it.anomaly).collect();
        assert_eq!(found, anomalies.iter().copied().collect(), "{report}");
    }

    #[track_caller]
    fn is(&self, verdict: Verdict) {
        let report = self.report();
        assert_eq!(report.verdict, verdict, "{report}");
    }
}

fn version(key: &str, value: Option<i64>, time: u64) -> Version {
    Version { key: key.into(), time, value }
}

/// Returns a response with these keys, values and times.
fn rows(rows: &[(&str, i64, u64)]) -> Reply {
    let rows = rows.iter().map(|(key, value, time)| version(key, Some(*value), *time));
    Reply { rows: rows.collect(), ..Reply::default() }
}

fn puts(values: &[(&str, i64)]) -> Write {
    let steps = values.iter().map(|(key, value)| Step::put(*key, *value)).collect();
    Write { steps, ..Write::default() }
}

#[test]
fn a_run_that_only_writes_is_inconclusive() {
    for subject in [Subject::Watch, Subject::Snapshot, Subject::Lock] {
        let reply = Reply { cross_shard: true, ..Reply::at(1) };
        let script = Script::new(subject).ok(Call::Write(puts(&[("a", 1), ("b", 2)])), reply);
        script.is(Verdict::Unknown);
        assert!(script.report().to_string().contains("totals: 1 writes, 1 across shards, 0 "));
    }
}
