//! The ledger: what was run on which code, and what came of it.
//!
//! A run proves something about the code that ran. So each line has the state of the parts that
//! promises depend on, and a run counts for a part until that part changes.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_checker::Verdict;
use serde::{Deserialize, Serialize};

use crate::binaries::repository;
use crate::faults::Kind;
use crate::run::{Episode, Outcome, Plan};
use crate::workload::Workload;

/// What promises depend on.
const PARTS: [&str; 4] = ["raft", "server/storage", "server/state-machine", "server/multiraft"];

/// Lines of nodes' logs that only rare situations have, by what happened.
const SITUATIONS: [(&str, &str); 8] = [
    ("snapshots installed", "snapshot: installed"),
    ("snapshots broken off", "snapshot: aborted"),
    ("leaders that lost their quorum", "leader: stepping down, lost contact with a quorum"),
    ("unfinished log tails removed", "log: removing the unfinished tail"),
    ("unclean ends recovered", "storage: open after an unclean end"),
    ("unfinished checkpoints removed", "checkpoint: removed the versions of an unfinished one"),
    ("changes of how full a disk is", "disk: level changed"),
    ("peers refused", "peer: refused"),
];

/// What a fault did, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "[u64; 4]", into = "[u64; 4]")]
pub struct Effect {
    /// From its beginning until the cluster had recovered from it.
    pub took: u64,
    /// The longest time without writes of a shard that it hit.
    pub silence: u64,
    /// From its end until a quorum of each shard had its storage open.
    pub open: u64,
    /// From then until every shard had acknowledged a write.
    pub served: u64,
}

impl From<[u64; 4]> for Effect {
    fn from([took, silence, open, served]: [u64; 4]) -> Self {
        Effect { took, silence, open, served }
    }
}

impl From<Effect> for [u64; 4] {
    fn from(Effect { took, silence, open, served }: Effect) -> Self {
        [took, silence, open, served]
    }
}

impl Effect {
    fn of(episode: &Episode) -> Effect {
        let Episode { took, silence, open, served, .. } = episode;
        [took, silence, open, served].map(|time| time.as_millis() as u64).into()
    }
}

/// The code that runs.
#[derive(Clone, Debug)]
pub struct Code {
    commit: String,
    parts: BTreeMap<String, String>,
}

impl Code {
    /// What is checked out, from which the programs were built. Look at it before the runs: they
    /// may take longer than it stays.
    #[must_use]
    pub fn of_checkout() -> Code {
        let unchanged = git(&["status", "--porcelain", "crates", "proto"]) == Some(String::new());
        let state = |what: &str| git(&["rev-parse", what]).filter(|_| unchanged);
        let parts = PARTS.into_iter().filter_map(|part| {
            state(&format!("HEAD:crates/{part}")).map(|state| (part.to_owned(), state))
        });
        Code { commit: state("HEAD").unwrap_or_default(), parts: parts.collect() }
    }
}

/// One run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    /// When it ended, in seconds since 1970.
    pub at: u64,
    /// The commit that was checked out; empty if there is none, or files had changed since.
    pub commit: String,
    /// The state of each part, if there is a commit.
    pub parts: BTreeMap<String, String>,
    /// The workload.
    pub workload: String,
    /// The seed.
    pub seed: u64,
    /// Requests answered.
    pub answered: u64,
    /// Requests without an answer.
    pub unanswered: u64,
    /// What each installed fault did.
    pub faults: BTreeMap<String, Vec<Effect>>,
    /// How often something rare happened.
    pub situations: BTreeMap<String, u64>,
    /// `valid`, `violation` or `unknown`.
    pub verdict: Verdict,
}

fn git(arguments: &[&str]) -> Option<String> {
    let done = Command::new("git").current_dir(repository()).args(arguments).output().ok()?;
    let said = String::from_utf8(done.stdout).ok()?;
    done.status.success().then(|| said.trim().to_owned())
}

impl Row {
    /// What came of a run of this code that left its logs in `directory`.
    #[must_use]
    pub fn new(code: &Code, plan: &Plan, outcome: &Outcome, directory: &Path) -> Row {
        let mut situations = BTreeMap::new();
        for id in 1..=plan.nodes {
            let log = fs::read_to_string(directory.join(format!("n{id}.log"))).unwrap_or_default();
            for (name, message) in SITUATIONS {
                let count = log.matches(&format!("\"message\":\"{message}")).count() as u64;
                *situations.entry(name.to_owned()).or_default() += count;
            }
        }
        let mut faults: BTreeMap<String, Vec<Effect>> = BTreeMap::new();
        for episode in outcome.episodes.iter().filter(|episode| episode.what.is_ok()) {
            faults.entry(episode.kind.name().to_owned()).or_default().push(Effect::of(episode));
        }
        let counts = &outcome.report.counts;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Row {
            at: now.as_secs(),
            commit: code.commit.clone(),
            parts: code.parts.clone(),
            workload: plan.workload.name().to_owned(),
            seed: plan.seed,
            answered: counts.answered as u64,
            unanswered: (counts.failed + counts.unknown) as u64,
            faults,
            situations,
            verdict: outcome.report.verdict,
        }
    }

    /// How long faults were installed and recovered from.
    #[must_use]
    pub fn time(&self) -> Duration {
        let took = self.faults.values().flatten().map(|effect| effect.took);
        Duration::from_millis(took.sum())
    }

    /// Adds it to a ledger.
    ///
    /// # Errors
    /// Those of the file.
    pub fn append(&self, ledger: &Path) -> io::Result<()> {
        ledger.parent().map_or(Ok(()), fs::create_dir_all)?;
        let mut file: File = OpenOptions::new().create(true).append(true).open(ledger)?;
        // In one call, because other campaigns may do the same.
        file.write_all(format!("{}\n", serde_json::to_string(self)?).as_bytes())
    }
}

/// Reads a ledger.
///
/// # Errors
/// Those of the file, and the first line that is none of a ledger.
pub fn read(ledger: &Path) -> io::Result<Vec<Row>> {
    let text = fs::read_to_string(ledger)?;
    let rows = text.lines().map(|line| serde_json::from_str(line).map_err(io::Error::other));
    rows.collect()
}

/// Sums of some rows.
#[derive(Default)]
struct Sum {
    runs: u64,
    time: Duration,
    answered: u64,
    faults: usize,
    violations: u64,
}

impl Sum {
    fn of<'a>(rows: impl IntoIterator<Item = &'a Row>) -> Sum {
        rows.into_iter().fold(Sum::default(), |sum, row| Sum {
            runs: sum.runs + 1,
            time: sum.time + row.time(),
            answered: sum.answered + row.answered,
            faults: sum.faults + row.faults.values().map(Vec::len).sum::<usize>(),
            violations: sum.violations + u64::from(row.verdict == Verdict::Violation),
        })
    }

    fn line(&self, name: &str) -> String {
        let hours = self.time.as_secs_f64() / 3600.0;
        let Sum { runs, answered, faults, violations, .. } = self;
        let answered = *answered as f64 / 1e6;
        format!("| {name} | {runs} | {hours:.1} | {answered:.2} | {faults} | {violations} |\n")
    }
}

/// How long each fault was installed and recovered from under each workload, by their names.
#[must_use]
pub fn times(rows: &[Row]) -> BTreeMap<(&str, &str), Duration> {
    let mut times: BTreeMap<(&str, &str), Duration> = BTreeMap::new();
    for row in rows {
        for (fault, effects) in &row.faults {
            let took = Duration::from_millis(effects.iter().map(|effect| effect.took).sum());
            *times.entry((&row.workload, fault)).or_default() += took;
        }
    }
    times
}

/// Median, 99th percentile and longest of some times, in seconds.
fn spread(mut times: Vec<u64>) -> String {
    times.sort_unstable();
    let at = |part: f64| {
        let rank = (times.len() as f64 * part).ceil() as usize;
        times.get(rank.saturating_sub(1)).copied().unwrap_or_default() as f64 / 1e3
    };
    format!("{:.1}, {:.1}, {:.1}", at(0.5), at(0.99), at(1.0))
}

/// The sums of a ledger as tables in Markdown: of all runs, and of those that had each part as the
/// last run has it, with the first and the last commit of these.
#[must_use]
pub fn summary(rows: &[Row]) -> String {
    let head = "runs | hours of faults | million operations answered | faults | violations |\n";
    let mut text = format!("| | {head}|---|---|---|---|---|---|\n");
    text += &Sum::of(rows).line("all");
    if let Some(last) = rows.last() {
        for (part, state) in &last.parts {
            let same: Vec<&Row> =
                rows.iter().filter(|row| row.parts.get(part) == Some(state)).collect();
            let [first, last] = [same.first(), same.last()]
                .map(|row| row.map(|row| row.commit.get(..7).unwrap_or(&row.commit)));
            let range = format!("`{part}`, {}..{}", first.unwrap_or(""), last.unwrap_or(""));
            text += &Sum::of(same).line(&range);
        }
    }
    let mut workloads: BTreeMap<&str, Vec<&Row>> = BTreeMap::new();
    rows.iter().for_each(|row| workloads.entry(&row.workload).or_default().push(row));
    let _ = write!(text, "\n| workload | {head}|---|---|---|---|---|---|\n");
    for (workload, rows) in workloads {
        text += &Sum::of(rows).line(workload);
    }
    text += &of_faults(rows);
    text += &of_pairs(rows);
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for (name, count) in rows.iter().flat_map(|row| &row.situations) {
        *counts.entry(name).or_default() += count;
    }
    text += "\n| rare situation | times |\n|---|---|\n";
    for (name, count) in counts {
        let _ = writeln!(text, "| {name} | {count} |");
    }
    text
}

/// What each kind of fault did.
fn of_faults(rows: &[Row]) -> String {
    let mut text = "\nIn seconds: median, 99th percentile, longest.\n\n\
                    | fault | times | a shard that it hit took no writes \
                    | its end until a quorum of each shard had its storage open \
                    | from then until all served |\n\
                    |---|---|---|---|---|\n"
        .to_owned();
    for kind in Kind::ALL {
        let effects = rows.iter().filter_map(|row| row.faults.get(kind.name())).flatten();
        let effects: Vec<&Effect> = effects.collect();
        let of = |time: fn(&Effect) -> u64| spread(effects.iter().map(|e| time(e)).collect());
        let (count, silence) = (effects.len(), of(|effect| effect.silence));
        let (open, served) = (of(|effect| effect.open), of(|effect| effect.served));
        let _ = writeln!(text, "| {kind} | {count} | {silence} | {open} | {served} |");
    }
    text
}

/// The time of each fault under each workload.
fn of_pairs(rows: &[Row]) -> String {
    let (times, names) = (times(rows), Workload::ALL.map(Workload::name));
    let mut text = format!(
        "\n| seconds under | {} |\n|---{}|\n",
        names.join(" | "),
        "|---".repeat(names.len())
    );
    for kind in Kind::ALL {
        let of = |workload| times.get(&(workload, kind.name())).copied().unwrap_or_default();
        let _ = writeln!(
            text,
            "| {kind} | {} |",
            names.map(|w| of(w).as_secs().to_string()).join(" | ")
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const EFFECT: Effect = Effect { took: 900_000, silence: 1_500, open: 0, served: 40 };

    fn row(raft: &str, workload: &str, verdict: Verdict) -> Row {
        Row {
            at: 1,
            commit: "c".into(),
            parts: BTreeMap::from([("raft".into(), raft.into())]),
            workload: workload.into(),
            seed: 1,
            answered: 500_000,
            unanswered: 3,
            faults: BTreeMap::from([("pause".into(), vec![EFFECT; 2])]),
            situations: BTreeMap::from([("snapshots installed".into(), 1)]),
            verdict,
        }
    }

    #[test]
    fn runs_count_for_a_part_until_it_changes() {
        let rows = [
            row("old", "set", Verdict::Violation),
            row("new", "set", Verdict::Valid),
            row("new", "scan", Verdict::Valid),
        ];
        let text = summary(&rows);
        for line in [
            "| all | 3 | 1.5 | 1.50 | 6 | 1 |",
            "| `raft`, c..c | 2 | 1.0 | 1.00 | 4 | 0 |",
            "| scan | 1 | 0.5 | 0.50 | 2 | 0 |",
            "| pause | 6 | 1.5, 1.5, 1.5 | 0.0, 0.0, 0.0 | 0.0, 0.0, 0.0 |",
            "| pause | 0 | 0 | 0 | 3600 | 0 | 1800 | 0 | 0 |",
            "| snapshots installed | 3 |",
        ] {
            assert!(text.contains(line), "{line}:\n{text}");
        }
    }

    #[test]
    fn rows_are_read_back() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("target/ledger.jsonl");
        let row = row("a", "set", Verdict::Valid);
        row.append(&file).and_then(|()| row.append(&file)).expect("it is writable");
        assert_eq!(read(&file).expect("a ledger"), [row.clone(), row]);
    }
}
