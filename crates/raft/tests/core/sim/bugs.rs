//! The proof that the simulation finds something: mistakes that other implementations of Raft have
//! made are made here too, one at a time, and each is caught.
//!
//! `QUORATE_BUGS=all`, or names with commas between, chooses other than five that are drawn by
//! `QUORATE_SIM_FIRST`. `QUORATE_BLESS=1` writes what caught them into the README.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_bugs::Bugs;

use super::plan::Plan;
use super::rng::Rng;
use super::shrink::try_to_play;
use super::{kept_plans, number};
use crate::scripts;

/// Where a mistake was made before, by its name in `crates/bugs`.
const CASES: &[(&str, &str)] = &[
    ("commits-alone", "openraft f076cf6f"),
    ("votes-for-shorter-log", "Raft paper §5.4.1"),
    ("votes-twice", "hashicorp/raft #661"),
    ("reads-before-own-commit", "TiKV #6340"),
    ("reads-without-round", "etcd #741"),
    ("keeps-conflicting-entries", "Raft paper §5.3"),
    ("forgets-vote", "CCF #8094"),
    ("votes-too-early", "hashicorp/raft #661"),
    ("stands-too-early", "willemt/raft #47"),
    ("acknowledges-too-early", "etcd #14370"),
    ("follows-too-early", "raft-rs #372"),
    ("votes-while-led", "Raft thesis §6.2"),
    ("pre-vote-raises-term", "Raft thesis §9.6"),
    ("counts-late-votes", "etcd/raft, TestCandidateSelfVoteAfterLostElection"),
    ("prefers-longer-log", "openraft a48a3282"),
    ("stands-while-installing", "first version of this core"),
    ("commits-earlier-terms", "async-raft #106"),
    ("counts-itself-too-early", "etcd #14370"),
    ("refusal-counts-as-match", "CCF #2835"),
    ("append-commits-too-far", "etcd/raft, TestHandleMsgApp"),
    ("heartbeat-commits-too-far", "etcd/raft, TestHandleHeartbeat"),
    ("acknowledges-whole-log", "openraft cecb5de8"),
    ("append-always-truncates", "openraft 9540c904"),
    ("believes-old-sessions", "raft-rs #571, and 8 others"),
    ("overruns-window", "cockroach #135223"),
    ("stamps-go-back", "first version of this core"),
    ("replaced-counts-as-written", "etcd/raft, async_storage_writes_append_aba_race"),
    ("write-outlives-install", "first version of this core"),
    ("term-alone-not-written", "raft-rs #372"),
    ("write-commits-too-far", "first version of this core"),
    ("applies-too-early", "TiKV #16626"),
    ("applies-while-installing", "openraft eed681d5"),
    ("installs-old-snapshot", "etcd/raft, TestRestoreIgnoreSnapshot"),
    ("forgets-old-majority", "Camunda #60086"),
    ("counts-learner", "Raft thesis §4.2.1"),
    ("counts-removed", "Raft thesis §4.1"),
    ("changes-twice-at-once", "Raft thesis §4.1"),
    ("keeps-truncated-members", "RedisRaft #28"),
    ("forgets-change-at-start", "Camunda #57389"),
    ("snapshot-without-members", "openraft 01e813a5"),
    ("read-joins-round", "TiKV, test_read_index_after_write"),
    ("asker-is-quorum", "Raft thesis §6.4"),
    ("reads-at-applied", "etcd #3879"),
    ("takes-any-answer", "etcd #20418"),
    ("lease-begins-late", "TiKV, test_lease_read"),
    ("lease-ignores-drift", "Raft thesis §6.4.1"),
    ("forgets-promise", "TiKV, test_lease_read"),
    ("lease-outlives-transfer", "openraft 1ef3e574"),
    ("writes-while-handing-over", "hashicorp/raft #581"),
    ("sleeps-through-lost-leader", "TiKV, test_hibernate"),
    ("ages-too-young", "first version of this core"),
    ("ages-by-foreign-clock", "first version of this core"),
];

/// How many are drawn.
const DRAWN: usize = 5;

/// How often each is searched for if they were chosen, for a median, and in how many seeds.
const SEARCHES: u64 = 3;
const SEEDS: u64 = 4_000;

/// What caught a bug, and after how many seeds in the median.
struct Catch {
    by: String,
    seeds: Option<u64>,
}

/// The first seed that fails, and why.
fn search(bugs: Bugs, first: u64) -> Option<(u64, String)> {
    (0..SEEDS).find_map(|at| Some((at + 1, try_to_play(&Plan::of(first + at), bugs).err()?)))
}

/// Searches in the plans of seeds, in those that are kept, and then in the golden scripts.
fn catch(name: &str, searches: u64) -> Option<Catch> {
    let bugs = Bugs::named(name).expect("a bug of this name");
    let found: Option<Vec<_>> = (0..searches).map(|at| search(bugs, at * 100_000)).collect();
    if let Some(mut found) = found {
        found.sort();
        let (seeds, failure) = found.swap_remove(found.len() / 2);
        let by = failure.lines().next().unwrap_or_default().replace('|', "/");
        return Some(Catch { by: format!("“{by}”"), seeds: Some(seeds) });
    }
    let fails = |plan: &Plan| try_to_play(plan, bugs).is_err();
    let kept = kept_plans().into_iter().find_map(|(path, plans)| {
        let seeds = plans.iter().position(fails)?;
        Some((path, Some(seeds as u64 + 1)))
    });
    let (path, seeds) = kept.or_else(|| Some((scripts::first_that_differs(bugs)?, None)))?;
    let text = path.file_stem()?.to_str()?.replace('_', " ");
    Some(Catch { by: format!("[{text}]({})", path.display()), seeds })
}

fn chosen() -> Vec<(&'static str, &'static str)> {
    let mut cases = CASES.to_vec();
    match std::env::var("QUORATE_BUGS") {
        Ok(names) if names == "all" => {}
        Ok(names) => {
            let names: Vec<_> = names.split(',').collect();
            cases.retain(|(name, _)| names.contains(name));
            assert_eq!(cases.len(), names.len(), "one of {names:?} is not a mistake of the core");
        }
        Err(_) => {
            let mut rng = Rng::new(number("QUORATE_SIM_FIRST").unwrap_or(0));
            cases.sort_by_cached_key(|_| rng.next());
            cases.truncate(DRAWN);
        }
    }
    cases
}

#[test]
fn seeded_bugs_are_caught() {
    let (cases, next) = (chosen(), AtomicUsize::new(0));
    let searches = if std::env::var_os("QUORATE_BUGS").is_some() { SEARCHES } else { 1 };
    let caught = Mutex::new(BTreeMap::new());
    let work = || {
        while let Some((name, _)) = cases.get(next.fetch_add(1, Ordering::Relaxed)) {
            let catch = catch(name, searches);
            let text = catch.as_ref().map(|it| format!("{}, {:?} seeds", it.by, it.seeds));
            eprintln!("{name}: {}", text.as_deref().unwrap_or("NOT CAUGHT"));
            caught.lock().expect("no thread panics").insert(*name, catch);
        }
    };
    std::thread::scope(|scope| {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        (0..threads).for_each(|_| drop(scope.spawn(work)));
    });
    let caught = caught.into_inner().expect("no thread panics");
    let survivors: Vec<_> = caught.iter().filter(|(_, catch)| catch.is_none()).collect();
    let survivors: Vec<_> = survivors.into_iter().map(|(name, _)| name).collect();
    if std::env::var_os("QUORATE_BLESS").is_some() {
        write_rows(&caught);
    }
    assert!(survivors.is_empty(), "not caught: {survivors:?}");
}

/// Puts a row for each case into the README; those that were not searched for keep theirs.
fn write_rows(caught: &BTreeMap<&str, Option<Catch>>) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("README.md");
    let text = fs::read_to_string(&path).expect("a readable page");
    let (rows, others): (Vec<_>, Vec<_>) = text.lines().partition(|line| line.starts_with("| `"));
    let row = |&(name, origin): &(&str, &str)| {
        let known = rows.iter().find(|row| row.starts_with(&format!("| `{name}` ")));
        let Some(Some(Catch { by, seeds })) = caught.get(name) else {
            return known.map(|row| (*row).to_owned());
        };
        let what = Bugs::what(name).unwrap_or_default();
        let seeds = seeds.map_or_else(|| "–".to_owned(), |seeds| seeds.to_string());
        Some(format!("| `{name}` | {what} | {origin} | {by} | {seeds} |"))
    };
    let rows: Vec<_> = CASES.iter().filter_map(row).collect();
    let head = "| bug |";
    let at = others.iter().position(|line| line.starts_with(head)).expect("the head of the table");
    let (before, after) = others.split_at(at + 2);
    let lines = before.iter().copied().chain(rows.iter().map(String::as_str));
    let mut text = lines.chain(after.iter().copied()).collect::<Vec<_>>().join("\n");
    text.push('\n');
    fs::write(&path, text).expect("a writable page");
}
