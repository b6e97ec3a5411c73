//! Damages each kind of file in each way, starts the nodes, and compares their keys with a model.
//! [`trial`] says what must survive.
//!
//! `QUORATE_DAMAGE_CASES=500 cargo full damage_sweep --nocapture` runs 500 cases, and
//! `QUORATE_DAMAGE_ONLY=17,230` repeats two of them.

mod case;
mod damage;
mod losses;
mod model;
mod nodes;
mod reading;
mod template;
mod trial;
mod value_blocks;

use std::any::Any;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::time::Instant;
use std::{env, thread};

use futures::FutureExt;
use parking_lot::Mutex;
use quorate_tests::needs::{Need, met};
use quorate_tests::seed;
use tokio::runtime::Runtime;

use self::case::Case;
use self::nodes::Nodes;
use self::template::Templates;
use self::trial::Trial;

const CASES_DEFAULT: u64 = 12;
/// A further cluster must have this many cases, to be worth its templates.
const CASES_PER_CLUSTER_MIN: usize = 10;

fn chosen_cases(seed: u64) -> Vec<Case> {
    let parse = |text: &str| text.parse::<u64>().expect("QUORATE_DAMAGE_* takes numbers");
    let count = env::var("QUORATE_DAMAGE_CASES").map_or(CASES_DEFAULT, |text| parse(&text));
    let numbers: Vec<u64> = match env::var("QUORATE_DAMAGE_ONLY") {
        Ok(list) => list.split(',').map(parse).collect(),
        Err(_) => (0..count).collect(),
    };
    numbers.into_iter().map(|number| Case::new(seed, number)).collect()
}

fn panic_text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    format!("panic: {}", text.or(panic.downcast_ref::<&str>().copied()).unwrap_or_default())
}

/// Runs cases of one size until none is left. They share a cluster, whose addresses are in the
/// templates.
async fn run_cases(size: u64, queue: &Mutex<Vec<&Case>>, failures: &Mutex<Vec<(u64, String)>>) {
    let mut nodes = Nodes::new(size);
    let templates = Templates::build(&mut nodes).await;
    loop {
        let Some(case) = queue.lock().pop() else { return };
        let (started, template) = (Instant::now(), templates.get(case.was_killed));
        let damages = case.choose_places(template);
        let listed: Vec<String> = damages.iter().map(ToString::to_string).collect();
        let title = format!("{case}: {}", listed.join("; "));
        let trial = Trial::new(&mut nodes, case, template, &damages).run();
        let outcome = AssertUnwindSafe(Box::pin(trial)).catch_unwind().await;
        let outcome = outcome.unwrap_or_else(|panic| Err(panic_text(&*panic)));
        let took = started.elapsed().as_secs_f64();
        match outcome {
            Ok(summary) => println!("{title}: {summary} ({took:.1} s)"),
            Err(error) => {
                let name = format!("damage-sweep/{}-{}", case.seed, case.number);
                let kept = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
                nodes.keep_logs(&kept);
                let report = format!("FAILED {title}: {error} (logs in {})", kept.display());
                println!("{report} ({took:.1} s)");
                failures.lock().push((case.number, report));
            }
        }
        nodes.reset();
    }
}

#[test]
#[cfg(feature = "full")]
fn a_disk_fault_costs_only_what_it_damaged() {
    if !met("damage_sweep", Need::Fuse) {
        return;
    }
    let (seed, runtime) = (seed(), Runtime::new().expect("a runtime"));
    let (cases, failures) = (chosen_cases(seed), Mutex::new(Vec::new()));
    let of_size = |size: u64| Vec::from_iter(cases.iter().rev().filter(|case| case.size == size));
    let queues = [1, 3].map(|size| (size, of_size(size).len(), Mutex::new(of_size(size))));
    let cores = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        let (runtime, failures) = (&runtime, &failures);
        for (size, count, queue) in &queues {
            // Nodes mostly wait for timeouts, so a core suffices for one cluster of each size.
            for _ in 0..count.div_ceil(CASES_PER_CLUSTER_MIN).min(cores) {
                scope.spawn(move || runtime.block_on(Box::pin(run_cases(*size, queue, failures))));
            }
        }
    });
    let mut failures = failures.into_inner();
    failures.sort();
    let (numbers, reports): (Vec<String>, Vec<String>) =
        failures.into_iter().map(|(number, report)| (number.to_string(), report)).unzip();
    assert!(
        numbers.is_empty(),
        "{} of {} cases failed:\n{}\nRepeat them with QUORATE_SEED={seed} QUORATE_DAMAGE_ONLY={}",
        numbers.len(),
        cases.len(),
        reports.join("\n"),
        numbers.join(",")
    );
}
