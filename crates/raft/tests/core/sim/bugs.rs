//! Checks that the simulator catches every seeded bug in `tests/bugs/raft`. The test needs a
//! patched core, so run it through `tests/bugs/hunt.sh`.
//!
//! Every search uses the same seeds, so the result depends only on the code. `QUORATE_BUGS` limits
//! the test to a comma-separated list of names.

use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_bugs::Bugs;

use super::kept_plans;
use super::plan::Plan;
use super::shrink::try_to_play;
use crate::scripts;

/// The number of random plans tried for each bug.
const SEEDS: u64 = 4_000;

/// Bugs that random plans do not reach. Only kept plans and scripts are tried for these.
const RARE: [&str; 4] = [
    "append-commits-too-far",
    "acknowledges-whole-log",
    "write-outlives-install",
    "lease-ignores-drift",
];

/// Returns what catches the bug: a random plan, a kept plan or a golden script, in that order.
fn catch(name: &str) -> Option<String> {
    let bugs = Bugs::named(name).expect("the core is patched by tests/bugs/hunt.sh");
    let seeds = if RARE.contains(&name) { 0 } else { SEEDS };
    for seed in 0..seeds {
        if let Err(failure) = try_to_play(&Plan::of(seed), bugs) {
            assert!(try_to_play(&Plan::of(seed), Bugs::default()).is_ok(), "control seed {seed}");
            return Some(format!("seed {seed}: {}", failure.lines().next().unwrap_or_default()));
        }
    }
    let fails = |plan: &Plan| try_to_play(plan, bugs).is_err();
    let kept = kept_plans().into_iter().find(|(_, plans)| plans.iter().any(fails));
    let path = kept.map(|(path, _)| path).or_else(|| scripts::first_that_differs(bugs))?;
    Some(path.display().to_string())
}

/// Returns the names of the bugs to hunt. Each patch is named after its bug.
fn chosen() -> Vec<String> {
    let patches = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/bugs/raft");
    let files = std::fs::read_dir(patches).expect("a readable directory");
    let files = files.map(|file| file.expect("a readable entry").file_name());
    let mut cases: Vec<_> =
        files.filter_map(|file| Some(file.to_str()?.strip_suffix(".patch")?.to_owned())).collect();
    cases.sort();
    if let Ok(names) = std::env::var("QUORATE_BUGS")
        && names != "all"
    {
        let names: Vec<_> = names.split(',').collect();
        cases.retain(|name| names.contains(&name.as_str()));
        assert_eq!(cases.len(), names.len(), "one of {names:?} is not a bug of the core");
    }
    cases
}

#[test]
#[ignore = "full tier"]
fn seeded_bugs_are_caught() {
    // Control: a patch that broke the core unconditionally would make every bug look caught.
    assert_eq!(scripts::first_that_differs(Bugs::default()), None);
    for (path, plans) in kept_plans() {
        let passes = |plan| try_to_play(plan, Bugs::default()).is_ok();
        assert!(plans.iter().all(passes), "{} fails without a bug", path.display());
    }

    let (cases, next) = (chosen(), AtomicUsize::new(0));
    let survivors = Mutex::new(Vec::new());
    let work = || {
        while let Some(name) = cases.get(next.fetch_add(1, Ordering::Relaxed)) {
            if let Some(by) = catch(name) {
                eprintln!("{name}: caught by {by}");
            } else {
                let what = Bugs::description(name).unwrap_or_default();
                let survivor = format!("{name}: {what}");
                survivors.lock().expect("no thread panics").push(survivor);
            }
        }
    };
    std::thread::scope(|scope| {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        (0..threads).for_each(|_| drop(scope.spawn(work)));
    });
    let survivors = survivors.into_inner().expect("no thread panics");
    assert!(survivors.is_empty(), "not caught: {survivors:#?}");
}
