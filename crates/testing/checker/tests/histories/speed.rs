//! The time needed to check a long history.

use std::time::{Duration, Instant};

use quorate_checker::{Options, Verdict, check};
use rand::SeedableRng;
use rand::rngs::SmallRng;

use crate::anomalies::finds;
use crate::lanes::stream;
use crate::model::{self, Size, Workload};
use crate::mutants::without_revisions;

/// Ten times what a release build takes at most on a machine of its own.
pub const BOUND: Duration = Duration::from_secs(100);

const LARGE: Size = Size { processes: 40, operations: 100_000, keys: 40, unknown: 1 };

#[test]
#[ignore = "full tier"]
fn a_hundred_thousand_operations_are_checked_in_seconds() {
    let mut random = SmallRng::seed_from_u64(7);
    let history = model::history(&mut random, Workload::Register, LARGE);
    for (name, history) in [("full", &history), ("bare", &without_revisions(&history))] {
        let begun = Instant::now();
        let report = check(history, &Options::default());
        let took = begun.elapsed();
        eprintln!("{name}: {took:.1?}");
        assert_eq!(report.verdict, Verdict::Valid, "{report}");
        assert!(took < BOUND, "{name}: {took:?}");
    }
}

/// Each scan covers all later keys, so visiting them would take quadratic time.
#[test]
#[ignore = "full tier"]
fn a_long_stream_is_checked_in_seconds() {
    let events = stream(300_000, None);
    let begun = Instant::now();
    finds(&[], events);
    let took = begun.elapsed();
    eprintln!("{took:.1?}");
    assert!(took < BOUND, "{took:?}");
}
