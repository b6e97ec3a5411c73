//! The documented exit codes, checked against a scripted node.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::process::Stdio;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use quorate_client::Code;
use quorate_client::api::{Failure, Outcome, Reason};
use quorate_fake_cluster::{FakeCluster, Row, Step, failure};
use rustix::process::Signal;

use crate::failures::{send, wait};
use crate::{Called, program};

/// A reason and an outcome of a version to come.
const UNKNOWN: i32 = 9_999;

/// Time for a command that ends with it: its failure is tried again, or no answer comes.
const ENDS_WITH_IT: &str = "2s";

/// Time for a command that ends by itself, on a machine that is busy elsewhere too.
const ENOUGH: &str = "20s";

/// How a command is ended.
#[derive(Clone, Copy, Debug, PartialEq)]
enum End {
    ByItself,
    /// Interrupted when the node has its request.
    Interrupted,
    /// Its reader leaves after the first line.
    ReaderLeaves,
}

/// One rule: a command, what the node does with it, and the exit code.
struct Rule {
    name: String,
    words: Vec<String>,
    input: &'static str,
    node: Box<dyn Fn(&FakeCluster) + Send + Sync>,
    end: End,
    code: i32,
}

fn rule(name: &str, words: &str, code: i32) -> Rule {
    Rule {
        name: name.to_owned(),
        words: words.split(' ').map(str::to_owned).collect(),
        input: "",
        node: Box::new(|_| {}),
        end: End::ByItself,
        code,
    }
}

impl Rule {
    fn input(self, input: &'static str) -> Rule {
        Rule { input, ..self }
    }

    fn node(self, node: impl Fn(&FakeCluster) + Send + Sync + 'static) -> Rule {
        Rule { node: Box::new(node), ..self }
    }

    /// The node does this with every call that reads or writes.
    fn always(self, step: Step) -> Rule {
        self.node(move |fake| fake.always(1, step.clone()))
    }

    fn end(self, end: End) -> Rule {
        Rule { end, ..self }
    }

    fn run(&self, json: bool) -> Called {
        let fake = FakeCluster::single();
        store(&fake, "there", "text");
        (self.node)(&fake);
        let mut command = program();
        command.args(["--endpoints", &fake.addresses[0]]).args(&self.words).stdin(Stdio::piped());
        if json {
            command.args(["-o", "json"]);
        }
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(self.input.as_bytes()).unwrap();
        let mut stdout = BufReader::new(child.stdout.take().unwrap());
        let mut text = Vec::new();
        match self.end {
            End::ByItself => drop(stdout.read_to_end(&mut text).unwrap()),
            End::Interrupted => {
                let begun = Instant::now();
                while fake.state().reads.is_empty() && fake.writes().is_empty() {
                    assert!(begun.elapsed() < Duration::from_secs(20), "no request came");
                    std::thread::sleep(Duration::from_millis(5));
                }
                send(&child, Signal::INT);
            }
            End::ReaderLeaves => drop(stdout.read_until(b'\n', &mut text).unwrap()),
        }
        drop(stdout);
        let code = wait(&mut child);
        let mut stderr = String::new();
        child.stderr.take().unwrap().read_to_string(&mut stderr).unwrap();
        Called { code, stdout: text, stderr }
    }

    /// What is untrue of the rule.
    fn check(&self) -> Option<String> {
        let called = self.run(false);
        let wrong = |what: &str, called: &Called| {
            Some(format!("{} ({:?}): {what}: {called:?}", self.name, self.words))
        };
        if called.code != Some(self.code) {
            return wrong(&format!("expected {}", self.code), &called);
        }
        let fails = self.code > 1;
        if fails == called.stderr.is_empty() && self.code != 1 {
            return wrong("a failure has its sentence, and nothing else has", &called);
        }
        if self.code == 4 && !called.stderr.contains(" --write-id ") {
            return wrong("an unknown outcome can be settled", &called);
        }
        let called = self.run(true);
        let objects = called.stderr.lines().map(serde_json::from_str::<serde_json::Value>);
        let Ok(objects) = objects.collect::<Result<Vec<_>, _>>() else {
            return wrong("with -o json there are objects alone", &called);
        };
        if called.code != Some(self.code) {
            return wrong(&format!("expected {} with -o json", self.code), &called);
        }
        let describes = |object: &serde_json::Value| {
            let fields = ["reason", "outcome", "message"];
            fields.iter().all(|field| object.get(field).is_some())
        };
        if fails && !objects.iter().any(describes) {
            return wrong("with -o json the failure is an object", &called);
        }
        None
    }
}

fn store(fake: &FakeCluster, key: &str, value: &str) {
    let value = value.to_owned().into();
    let row = Row { value, revision: 1, create_revision: 1 };
    fake.state().store.rows.insert(key.to_owned().into(), row);
}

/// More than a pipe holds.
fn many_rows(fake: &FakeCluster) {
    (0..2_000).for_each(|number| store(fake, &format!("row{number:05}"), &"v".repeat(1_000)));
}

/// A failure as a newer node may describe it: by a code, with a reason that is unknown here.
fn newer(code: Code, outcome: i32) -> Step {
    let failure = failure(Reason::Internal);
    Step::Fail(Failure { code: code as i32, reason: UNKNOWN, outcome, ..failure })
}

/// Every code of gRPC, with the exit code of a read, and of a write that was not applied.
const CODES: [(Code, i32, i32); 16] = [
    (Code::Cancelled, 3, 3),
    (Code::Unknown, 3, 3),
    (Code::InvalidArgument, 2, 2),
    (Code::DeadlineExceeded, 3, 3),
    (Code::NotFound, 5, 5),
    (Code::AlreadyExists, 5, 5),
    (Code::PermissionDenied, 5, 5),
    (Code::ResourceExhausted, 3, 3),
    (Code::FailedPrecondition, 5, 5),
    (Code::Aborted, 3, 3),
    (Code::OutOfRange, 2, 2),
    (Code::Unimplemented, 5, 5),
    (Code::Internal, 70, 70),
    (Code::Unavailable, 3, 3),
    (Code::DataLoss, 5, 5),
    (Code::Unauthenticated, 5, 5),
];

fn rules() -> Vec<Rule> {
    let mut rules = vec![
        rule("0: done", "put k v", 0),
        rule("0: done", "get there", 0),
        rule("0: del of a missing key", "del nothing", 0),
        rule("1: the answer is no", "get nothing", 1),
        rule("1: the answer is no", "put there v --if-absent", 1),
        rule("1: the answer is no", "cas there --expect other --value v", 1),
        rule("2: usage", "get", 2),
        rule("2: usage", "get k --timeout 5", 2),
        rule("2: usage", "load -", 2).input("no separator\n"),
        rule("4: no answer", "--timeout 2s put k v", 4).always(Step::Hang),
        rule("3: no answer to a read", "--timeout 2s get k", 3).always(Step::Hang),
        rule("130: interrupted", "get k", 130).always(Step::Hang).end(End::Interrupted),
        rule("4: interrupted, a write was out", "put k v", 4)
            .always(Step::Hang)
            .end(End::Interrupted),
        rule("a closed pipe ends quietly", "scan", 0).node(many_rows).end(End::ReaderLeaves),
        rule("4: outcome unknown", "--timeout 2s put k v", 4)
            .always(Step::Refuse(Reason::OutcomeUnknown)),
    ];
    for (code, read, not_applied) in CODES {
        let name = |what: &str| format!("{code:?} of {what}");
        // What a client tries again ends with the time.
        let time = if matches!(read, 3 | 70) { ENDS_WITH_IT } else { ENOUGH };
        let get = format!("--timeout {time} get k");
        rules.push(rule(&name("a read"), &get, read).always(newer(code, 0)));
        let put = format!("--timeout {time} put k v");
        let attempt = newer(code, Outcome::AttemptNotApplied as i32);
        rules.push(rule(&name("a write not applied"), &put, not_applied).always(attempt));
        let outcome = name("a write with an outcome that is unknown here");
        rules.push(rule(&outcome, &put, 4).always(newer(code, UNKNOWN)));
        if let Code::Cancelled | Code::Unknown | Code::Aborted | Code::Internal = code {
            let of_proxy = move |fake: &FakeCluster| {
                fake.state().serves_no_streams = true;
                fake.always(1, Step::Foreign(code));
            };
            rules.push(rule(&name("a read, without an outcome"), &get, read).node(of_proxy));
            rules.push(rule(&name("a write, without an outcome"), &put, 4).node(of_proxy));
        }
    }
    rules.extend(many_items());
    rules
}

/// Commands on many items end with the first code of this order that occurred.
fn many_items() -> Vec<Rule> {
    let attempt = Outcome::AttemptNotApplied as i32;
    let items = [
        ("bug", 70, newer(Code::Internal, attempt)),
        ("lost", 4, Step::Hang),
        ("leaderless", 3, Step::Refuse(Reason::NoLeader)),
        ("refused", 5, Step::Refuse(Reason::NotOffered)),
        ("wrong", 2, Step::Refuse(Reason::BadKey)),
        // Its revision is another one.
        ("there", 1, Step::Answer),
    ];
    let mut rules = Vec::new();
    for (at, (_, code, _)) in items.iter().enumerate() {
        let mut keys: Vec<&str> = items[at..].iter().map(|item| item.0).collect();
        if keys.len() == 1 {
            keys.push("there");
        }
        for _ in 0..2 {
            let has_to_wait = keys.contains(&"leaderless");
            let time = if has_to_wait { ENDS_WITH_IT } else { ENOUGH };
            let words = format!("--timeout {time} del {} --if-revision 9", keys.join(" "));
            let of_key = items.clone().map(|(key, _, step)| (key.into(), step));
            let of_key = move |fake: &FakeCluster| fake.state().of_key.extend(of_key.clone());
            rules.push(rule("many items", &words, *code).node(of_key));
            keys.reverse();
        }
    }
    rules
}

#[test]
fn every_rule_of_the_exit_codes_holds() {
    let rules = rules();
    let (next, untrue) = (Mutex::new(rules.iter()), Mutex::new(Vec::new()));
    // Most of the time they wait.
    std::thread::scope(|scope| {
        for _ in 0..32 {
            scope.spawn(|| {
                loop {
                    let rule = next.lock().unwrap().next();
                    let Some(rule) = rule else { break };
                    let wrong = rule.check();
                    untrue.lock().unwrap().extend(wrong);
                }
            });
        }
    });
    let untrue = untrue.into_inner().unwrap();
    assert!(untrue.is_empty(), "{} rules are untrue:\n{}", untrue.len(), untrue.join("\n"));
}

#[test]
fn a_closed_pipe_changes_neither_the_effect_nor_the_code() {
    let fake = FakeCluster::single();
    many_rows(&fake);
    let code = |words: &str| {
        let (_, closed) = std::io::pipe().unwrap();
        let mut command = program();
        command.args(["--endpoints", &fake.addresses[0], "-o", "json"]).args(words.split(' '));
        wait(&mut command.stdout(closed).spawn().unwrap())
    };
    assert_eq!(code("put row00000 v --if-absent"), Some(1));
    assert_eq!(code("status --watch"), Some(0));
    assert_eq!(code("del --prefix row --yes"), Some(0));
    assert_eq!(fake.state().store.rows.len(), 0);
}
