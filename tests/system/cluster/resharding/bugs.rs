//! The scenarios catch the seeded bugs of moves, splits and merges: three chosen by `QUORATE_SEED`,
//! or all with `QUORATE_BUGS=all`. Run `tests/bugs/hunt.sh --kvnode` first.

#![cfg(feature = "full")]

use std::panic::AssertUnwindSafe;

use futures::FutureExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::Scenario;

/// Each seeded bug, the scenario that catches it, and words of the failure.
const BUGS: [(&str, Scenario, &str); 12] = [
    ("sealed-takes-writes", Scenario::Sealed, "takes a write"),
    ("sealed-answers-reads", Scenario::Sealed, "answers a read"),
    ("forgets-seal", Scenario::Sealed, "takes a write"),
    ("parent-ignores-token", Scenario::Away, "goes back"),
    ("keeps-removed-replica", Scenario::Away, "holds nothing"),
    ("copy-misses-writes", Scenario::Busy, "finds damage"),
    ("deletes-parents-early", Scenario::Heritage, "the end of merge"),
    ("deletes-before-move", Scenario::Heritage, "the end of merge"),
    ("child-index-restarts", Scenario::Heritage, "revisions grow"),
    ("merge-takes-first-index", Scenario::Heritage, "revisions grow"),
    ("split-loses-sessions", Scenario::Heritage, "counts once"),
    ("merge-loses-sessions", Scenario::Heritage, "counts once"),
];

#[tokio::test(flavor = "multi_thread")]
async fn seeded_bugs_are_caught() {
    let count =
        if std::env::var("QUORATE_BUGS").is_ok_and(|it| it == "all") { BUGS.len() } else { 3 };
    let mut random = StdRng::seed_from_u64(quorate_harness::seed::from_env());
    let drawn: Vec<_> = BUGS.sample(&mut random, count).collect();
    let mut missed = Vec::new();
    for (bug, scenario, words) in drawn {
        let panic = AssertUnwindSafe(scenario.run(Some(bug))).catch_unwind().await.err();
        let said = panic.as_ref().and_then(|it| {
            it.downcast_ref::<String>().map(String::as_str).or(it.downcast_ref::<&str>().copied())
        });
        missed.extend(
            (!said.is_some_and(|it| it.contains(words))).then(|| format!("{bug}: {said:?}")),
        );
    }
    assert!(missed.is_empty(), "{missed:#?}");
}
