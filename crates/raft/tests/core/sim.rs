//! Seeded simulation of whole clusters. First faults, with every safety property checked after
//! every step, and every disk after every write to it; then all faults end, and the cluster must
//! serve again within a bound: ten election timeouts plus the time for its backlog of log entries.
//!
//! A failure prints its seed, and the shortest plan that fails in the same way; a plan is kept in
//! `tests/plans`. The environment chooses what to simulate:
//!
//! - `QUORATE_SIM_SEED=17` with the test `one_seed`: that one.
//! - `QUORATE_SIM_SEEDS=4000`: this number of them, from `QUORATE_SIM_FIRST` on.
//! - `QUORATE_SIM_MINUTES=6`: as many as there is time for.
//! - `QUORATE_SEED=17` with either of the previous two: the default for `QUORATE_SIM_FIRST`.

mod bugs;
mod changes;
mod clock;
pub mod cluster;
mod driver;
mod narrow_links;
mod network;
mod oracle;
mod plan;
mod play;
mod quiescence;
mod recovery;
mod rng;
#[expect(clippy::disallowed_types, reason = "it measures real time, and no run depends on that")]
mod shrink;
pub mod situations;
mod sole_member;
mod sparse_heartbeats;
#[expect(clippy::disallowed_types, reason = "it measures real time, and no run depends on that")]
mod sweep;
pub mod weather;
pub mod world;

use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster::Cluster;
use plan::Plan;
use play::play;
use quorate_bugs::Bugs;
use quorate_raft::{Config, GroupId, Index, Ticks};
use quorate_testkit::tier::sample;
use recovery::serve_again;
use situations::Situation;
use sweep::{Seeds, sweep};
use weather::{Bug, Weather};
use world::World;

const GROUP: GroupId = GroupId(7);

fn number(variable: &str) -> Option<u64> {
    let value = std::env::var(variable).ok()?;
    Some(value.parse().unwrap_or_else(|_| panic!("{variable}={value} is not a number")))
}

#[test]
fn safety_through_chaos_and_service_after_it() {
    let (minutes, seeds) = (number("QUORATE_SIM_MINUTES"), number("QUORATE_SIM_SEEDS"));
    let is_long = minutes.is_some() || seeds.is_some();
    // Leave room to count up from any seed.
    let base = if is_long { number("QUORATE_SEED").unwrap_or(0) % (1 << 48) } else { 0 };
    let first = number("QUORATE_SIM_FIRST").unwrap_or(base);
    let threads = std::thread::available_parallelism().map_or(1, |threads| threads.get() as u64);
    let mut stats = sweep(Seeds {
        first,
        count: seeds.unwrap_or(if minutes.is_some() { u64::MAX } else { sample(50, 200) }),
        time: minutes.map_or(Duration::MAX / 4, |minutes| Duration::from_secs(60 * minutes)),
        // Other tests run beside a short one.
        threads: if is_long { threads } else { 1 },
    });
    let (seeds, median) = (stats.seeds, stats.median_ms());
    println!("{seeds} seeds, {median:.1} ms each in the median; the rarest situations first:");
    for (name, count) in stats.tally.by_rarity() {
        println!("{count:>10} {name}");
    }
    // A simulation that exercises nothing finds nothing. The rarest may be missing in a short one.
    let missing = stats.tally.by_rarity().into_iter().filter(|(_, count)| *count == 0);
    let missing: Vec<_> = missing.map(|(name, _)| name).collect();
    let allowed = if seeds >= 10_000 { 0 } else { 5 };
    assert!(missing.len() <= allowed, "{seeds} seeds miss {missing:?}");
    for ordinary in [
        Situation::Elected,
        Situation::Applied,
        Situation::Read,
        Situation::ReadDropped,
        Situation::Crashed,
        Situation::WritesSurvived,
        Situation::Paused,
        Situation::Cut,
        Situation::Installed,
        Situation::Compacted,
        Situation::Transferred,
        Situation::AgeKnown,
        Situation::MembersChanged,
    ] {
        let count = stats.tally.count(ordinary);
        assert!(count >= seeds / 2, "only {count} of {ordinary:?} in {seeds} seeds");
    }
    let install_crashes = stats.tally.count(Situation::CrashedAfterInstall);
    assert!(install_crashes >= seeds / 20, "only {install_crashes} power failures at an install");
}

#[test]
fn a_seed_replays_bit_for_bit() {
    for seed in 1_000..sample(1_004, 1_020) {
        let plan = Plan::of(seed);
        let outcome = play(&plan, Bugs::default());
        assert_eq!(outcome, play(&plan, Bugs::default()), "seed {seed} is not deterministic");
        let text = plan.to_string();
        assert_eq!(text.parse(), Ok(plan), "a plan survives its text");
    }
}

#[test]
fn a_durable_commit_index_covers_all_that_was_applied() {
    let seeds = (Cluster::FIRST_DURABLE_COMMIT_SEED..).take(sample(5, 20));
    let crashes = |seed| play(&Plan::of(seed), Bugs::default()).tally.count(Situation::Crashed);
    assert!(seeds.map(crashes).sum::<u64>() > 0);
}

#[test]
fn one_seed() {
    let plan = Plan::of(number("QUORATE_SIM_SEED").unwrap_or(1));
    assert!(play(&plan, Bugs::default()).tally.count(Situation::Applied) > 0);
}

/// The plans in `tests/plans`, by their paths in the crate, each with several seeds.
fn kept_plans() -> Vec<(PathBuf, Vec<Plan>)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let files = std::fs::read_dir(root.join("tests/plans")).expect("the directory is there");
    let paths = files.map(|file| file.expect("a readable directory").path());
    let plans = paths.map(|path| {
        let text = std::fs::read_to_string(&path).expect("a readable plan");
        let plan: Plan = text.parse().unwrap_or_else(|why| panic!("{}: {why}", path.display()));
        let seeds = plan.seed..plan.seed + 50;
        let plans = seeds.map(|seed| Plan { seed, ..plan.clone() }).collect();
        (path.strip_prefix(root).expect("it is in there").to_owned(), plans)
    });
    let mut plans: Vec<_> = plans.collect();
    plans.sort_by(|a, b| a.0.cmp(&b.0));
    plans
}

#[test]
fn kept_plans_hold() {
    for (path, plans) in kept_plans() {
        for plan in plans {
            println!("{} with seed {}", path.display(), plan.seed);
            play(&plan, Bugs::default());
        }
    }
}

/// Seeds that once served later than ten election timeouts after the faults, because their small
/// limits left a long log to send and to apply. The run of a seed changes with the simulator; the
/// scenario in `backlog` below does not.
#[test]
fn seeds_with_a_long_backlog_serve_within_their_bound() {
    for seed in [20_991, 5_008_406, 5_015_723, 5_018_083] {
        play(&Plan::of(seed), Bugs::default());
    }
}

/// A follower that was down lacks 600 entries, which are sent and applied one by one.
fn backlog() -> (Cluster, Config) {
    let config = Config {
        election_min: Ticks(20),
        election_max: Ticks(40),
        max_append_bytes: 1,
        max_inflight_messages: 1,
        max_committed_bytes: 1,
        ..Config::default()
    };
    let mut cluster = Cluster::new(1, World::of_voters(3, config.clone()), Weather::FAIR);
    while cluster.leader().is_none() {
        cluster.tick();
    }
    let leader = cluster.leader().expect("one was elected");
    cluster.crash((leader + 1) % 3);
    let mut last = None;
    for _ in 0..600 {
        last = cluster.propose(leader, 1).or(last);
        cluster.tick();
    }
    while last.is_some_and(|last| cluster.position(leader) < last) {
        cluster.tick();
    }
    (cluster, config)
}

#[test]
fn a_backlog_sent_entry_by_entry_is_allowed_its_time() {
    let (mut cluster, config) = backlog();
    cluster.heal();
    let took = serve_again(&mut cluster, &config);
    assert!(
        took > 10 * config.election_max.0,
        "{took} ticks: elections could take as long by themselves"
    );
}

/// The bound is tight enough: a cluster that wastes each round trip, and one that does not
/// progress, miss it.
#[test]
fn a_cluster_that_is_slow_without_a_reason_misses_the_bound() {
    for bug in [Bug::AcknowledgementsWaitForTheNextHeartbeat, Bug::AppliesNothing] {
        let (mut cluster, config) = backlog();
        cluster.heal();
        cluster.bug = Some(bug);
        let served = std::panic::AssertUnwindSafe(|| serve_again(&mut cluster, &config));
        let failure = std::panic::catch_unwind(served).expect_err("it must miss the bound");
        let text = failure.downcast_ref::<String>().expect("the panic message is a string");
        assert!(text.starts_with("no full service within"), "{bug:?}: {text}");
    }
}

/// Snapshots that still failed could exceed any bound, by bad luck alone.
#[test]
fn no_snapshot_fails_after_the_healing() {
    let config = Config { retain_entries: 0, ..Config::default() };
    for seed in 0..50 {
        let mut cluster = Cluster::new(seed, World::of_voters(3, config.clone()), Weather::FAIR);
        cluster.crash(2);
        serve_again(&mut cluster, &config);
        (0..2).for_each(|node| cluster.checkpoint(node));
        cluster.heal();
        serve_again(&mut cluster, &config);
        let ends = [Situation::Installed, Situation::InstallFailed];
        assert_eq!(ends.map(|end| cluster.tally.count(end)), [1, 0], "seed {seed}");
    }
}

/// A stopped follower finds in its inbox the appends of two leaders, more than one write. The
/// simulation checks its disk after each write.
#[test]
fn a_stopped_follower_may_lose_power_after_any_of_its_writes() {
    for seed in 0..5 {
        let config = Config { max_persist_bytes: 300, ..Config::default() };
        let mut cluster = Cluster::new(seed, World::of_voters(3, config), Weather::FAIR);
        let serve = |cluster: &mut Cluster, ticks| {
            for _ in 0..ticks {
                cluster.leader().map(|leader| cluster.propose(leader, 20));
                cluster.tick();
            }
        };
        serve(&mut cluster, 300);
        let leader = cluster.leader().expect("without faults it elects one");
        let (stopped, heir) = ((leader + 1) % 3, (leader + 2) % 3);
        let before = cluster.position(stopped);
        cluster.pause(stopped, 100);
        serve(&mut cluster, 30);
        cluster.transfer(leader, heir);
        serve(&mut cluster, 200);
        assert_eq!(cluster.leader(), Some(heir), "seed {seed}");
        let caught_up = cluster.position(stopped) >= Index(before.0 + 100);
        assert!(caught_up, "seed {seed}: from {before} to {}", cluster.position(stopped));
    }
}

#[test]
fn a_cluster_without_faults_keeps_its_leader() {
    for seed in 0..sample(1, 5) {
        let config = Config::default();
        let mut cluster = Cluster::new(seed, World::of_voters(3, config.clone()), Weather::FAIR);
        for _ in 0..2 * config.election_max.0 {
            cluster.tick();
        }
        let (leader, elections) = (cluster.leader(), cluster.tally.count(Situation::Elected));
        assert!(leader.is_some() && elections >= 1);
        // A thousand of the longest timeouts would take 20 minutes; the shortest take 10.
        for _ in 0..1_000 * Ticks(60).0 {
            cluster.tick();
        }
        assert_eq!(
            (cluster.leader(), cluster.tally.count(Situation::Elected)),
            (leader, elections)
        );
    }
}

/// Wherever a majority is connected, a leader emerges and commits, or stays: with links that work
/// one way, in a ring, and over a bridge.
#[test]
fn a_leader_emerges_wherever_a_majority_is_connected() {
    /// Whether the link between two is cut. Nodes are counted from the leader on, which is 0.
    type Cut = fn(usize, usize) -> bool;
    let cases: [(&str, u64, Cut); 7] = [
        ("the leader hears no other", 3, |_, to| to == 0),
        ("no other hears the leader", 3, |from, _| from == 0),
        ("a follower hears no other", 3, |_, to| to == 1),
        ("no other hears a follower", 3, |from, _| from == 1),
        ("the leader reaches one of two, which reaches the other", 3, |a, b| a + b == 2),
        ("a ring", 5, |a, b| ![1, 4].contains(&a.abs_diff(b))),
        ("a bridge between two and two", 5, |a, b| a != 2 && b != 2 && (a < 2) != (b < 2)),
    ];
    let config = Config::default();
    for (what, size, cut) in cases {
        for seed in 0..20 {
            let world = World::of_voters(size, config.clone());
            let mut cluster = Cluster::new(seed, world, Weather::FAIR);
            while cluster.leader().is_none() {
                cluster.tick();
            }
            (0..50).for_each(|_| cluster.tick());
            let leader = cluster.leader().expect("nothing has failed");
            let nodes = cluster.size();
            let place = |node: usize| (node + nodes - leader) % nodes;
            cluster.cut_where(|from, to| cut(place(from), place(to)));
            let (begun, before) = (cluster.now, cluster.oracle.highest_commit);
            while cluster.oracle.highest_commit == before {
                for leader in cluster.leaders() {
                    cluster.propose(leader, 8);
                }
                (0..10).for_each(|_| cluster.tick());
                let late = cluster.now > begun + 10 * config.election_max.0;
                assert!(!late, "{what}, seed {seed}: {}", cluster.describe());
            }
        }
    }
}

/// A round of votes takes a write at the candidate and then one at each voter. Where that is longer
/// than the election timeout in the settings, the next candidates would come in between forever.
#[test]
fn elections_end_where_a_write_takes_as_long_as_the_election_timeout() {
    let config = Config::default();
    let slow = Weather { disk: 200, ..Weather::FAIR };
    let mut took = Vec::new();
    for seed in 0..sample(10, 100) {
        let mut cluster = Cluster::new(seed, World::of_voters(3, config.clone()), slow);
        let elect = |cluster: &mut Cluster| {
            let begun = cluster.now;
            while cluster.leader().is_none() {
                cluster.tick();
                assert!(cluster.now < begun + 100_000, "seed {seed}: {}", cluster.describe());
            }
            cluster.now - begun
        };
        let first = elect(&mut cluster);
        for _ in 0..500 {
            cluster.leader().map(|leader| cluster.propose(leader, 20));
            cluster.tick();
        }
        elect(&mut cluster);
        let leader = cluster.leader().expect("it was elected");
        cluster.crash(leader);
        took.push(first);
        took.push(elect(&mut cluster));
    }
    took.sort_unstable();
    let (median, longest) = (took[took.len() / 2], took[took.len() - 1]);
    // Without that the median is 2,840, and the longest 52,927.
    assert!(longest <= 20 * config.election_max.0, "median {median}, longest {longest}");
}
