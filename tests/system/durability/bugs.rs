//! The harness can find something: mistakes that are made on purpose are caught, and a release has
//! none of them.
//!
//! The bugs in `REQUIRED` must be caught. `QUORATE_SEED` chooses a few more, which may depend on a
//! race: missing one is only reported, but a violation in its control run fails the test.
//! `QUORATE_BUGS=all`, or a comma-separated list of names, requires those in a thorough search.

use std::fs;
use std::process::Command;

use quorate_harness::cases::{CASES, Case, drawn};
use quorate_harness::prove::{NotCaught, SEEDS, prove};
use quorate_harness::seed;
use quorate_tests::runs::concurrently;
use quorate_tests::{binaries, programs};

/// Bugs that need only their workload or a network fault to show, and no race.
const REQUIRED: [&str; 4] = [
    "applies-batch-in-part",
    "reads-without-leader",
    "answers-behind-token",
    "read-ignores-intent",
];

/// The number of additional bugs to try.
const DRAWN: usize = 3;

/// Bugs that can stall the cluster, so that a single run takes minutes. They are never drawn.
const SLOW: [&str; 2] = ["forgets-hard-state", "keeps-conflicting-entries"];

/// The search for one bug.
struct Search {
    case: Case,
    /// The maximum number of runs with the bug, of about 20 s each.
    seeds: u64,
    /// Whether missing the bug fails the test.
    required: bool,
}

fn chosen() -> Vec<Search> {
    let require = |name: &str, seeds| {
        let case = CASES.into_iter().find(|case| case.bug == name);
        Search { case: case.expect("the name of a seeded bug"), seeds, required: true }
    };
    match std::env::var("QUORATE_BUGS") {
        Ok(names) if names == "all" => CASES.iter().map(|case| require(case.bug, SEEDS)).collect(),
        Ok(names) => names.split(',').map(|name| require(name, SEEDS)).collect(),
        Err(_) => {
            let others = drawn(CASES.len(), &seed::from_env().to_string())
                .into_iter()
                .filter(|case| !REQUIRED.contains(&case.bug) && !SLOW.contains(&case.bug))
                .take(DRAWN)
                .map(|case| Search { case, seeds: 2, required: false });
            REQUIRED.into_iter().map(|name| require(name, 6)).chain(others).collect()
        }
    }
}

#[test]
fn the_patches_still_apply() {
    let script = binaries::repository().join("tests/bugs/hunt.sh");
    let output = Command::new(script).arg("--check").output().expect("the script starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn seeded_bugs_are_caught() {
    let kvnode = tokio::task::block_in_place(programs::patched);
    let proofs = chosen().into_iter().map(|Search { case, seeds, required }| {
        let kvnode = kvnode.clone();
        async move {
            let proof = prove(&case, &kvnode, seeds).await.expect("a history is written");
            eprintln!("{}: {proof:?}", case.bug);
            match proof.err()? {
                NotCaught::Missed(_) if !required => None,
                NotCaught::Missed(why) | NotCaught::ControlFailed(why) => {
                    Some(format!("{}: {why}", case.bug))
                }
            }
        }
    });
    let failed: Vec<String> = concurrently(proofs).await.into_iter().flatten().collect();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

#[test]
#[cfg(feature = "full")]
fn a_release_has_none_of_them() {
    let [release, seeded] = [binaries::path("kvnode"), programs::patched()].map(|program| {
        String::from_utf8_lossy(&fs::read(program).expect("it is there")).into_owned()
    });
    for Case { bug, .. } in CASES {
        assert!(seeded.contains(bug), "{bug} is not in the patched build");
        assert!(!release.contains(bug), "{bug} is in the release");
    }
}
