//! `kvharness prove`: checks that the harness catches the seeded bugs, and prints how.

use std::collections::BTreeMap;

use futures::{StreamExt, stream};
use quorate_checker::Verdict;
use quorate_harness::cases::{self, Case};
use quorate_harness::prove::{Caught, NotCaught, SEEDS, prove};

use super::Fatal;
use super::args::ProveArgs;

/// The header of the result table.
const HEAD: &str = "| bug | workload | faults | caught by | seconds |\n|---|---|---|---|---|\n";

pub(crate) async fn run(args: &ProveArgs) -> Result<Verdict, Fatal> {
    let (mut worst, mut rows) = (Verdict::Valid, BTreeMap::new());
    let proofs = chosen(args)?.into_iter().enumerate().map(|(number, case)| {
        let kvnode = args.kvnode.clone();
        async move {
            let proof = tokio::spawn(async move { prove(&case, &kvnode, SEEDS).await });
            (number, case, proof.await.expect("a run does not panic"))
        }
    });
    let mut proofs = stream::iter(proofs).buffer_unordered(args.clusters as usize);
    while let Some((number, case, proof)) = proofs.next().await {
        let faults: Vec<&str> = case.faults.iter().map(|kind| kind.name()).collect();
        let proof = proof.map_err(Fatal::io("cannot write a history"))?;
        let (by, seconds) = match proof {
            Ok(Caught { anomalies, seed, seconds }) => {
                let named = anomalies.into_iter().filter(|anomaly| case.by.contains(anomaly));
                let anomalies: Vec<&str> = named.collect();
                (format!("{} (seed {seed})", anomalies.join(", ")), seconds.to_string())
            }
            Err(NotCaught::Missed(why) | NotCaught::ControlFailed(why)) => {
                worst = Verdict::Violation;
                (format!("**not caught: {why}**"), String::new())
            }
        };
        let (bug, workload) = (case.bug, case.workload);
        let row = format!("| `{bug}` | {workload} | {} | {by} | {seconds} |", faults.join(", "));
        eprintln!("{row}");
        rows.insert(number, row);
    }
    print!("{HEAD}");
    rows.values().for_each(|row| println!("{row}"));
    Ok(worst)
}

/// Returns the cases that the arguments select.
fn chosen(args: &ProveArgs) -> Result<Vec<Case>, Fatal> {
    let all = cases::CASES;
    if let Some(wrong) = args.bugs.iter().find(|name| all.iter().all(|case| case.bug != **name)) {
        let names = all.map(|case| case.bug).join(", ");
        return Err(Fatal::Usage(format!("unknown seeded bug {wrong}; expected one of {names}")));
    }
    let mut cases = match (args.draw, &args.by) {
        (Some(count), Some(by)) => cases::drawn(count, by),
        _ => all.to_vec(),
    };
    cases.retain(|case| args.bugs.is_empty() || args.bugs.iter().any(|name| name == case.bug));
    Ok(cases)
}
