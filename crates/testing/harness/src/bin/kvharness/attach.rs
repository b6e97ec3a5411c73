//! `kvharness attach`: runs a workload against a live cluster, optionally with container faults.

use quorate_checker::{Header, Options, Verdict, check};
use quorate_client::{Client, ClientConfig};
use quorate_harness::containers::Containers;
use quorate_harness::progress::Progress;
use quorate_harness::work::{Load, Pace, Work, waiting};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::args::AttachArgs;
use super::{Fatal, summary};

pub(crate) async fn run(args: &AttachArgs) -> Result<Verdict, Fatal> {
    let kinds = args.kinds().map_err(Fatal::Usage)?;
    let containers = Containers::new(args.containers.clone()).map_err(Fatal::Usage)?;
    let refused = |error: quorate_client::Error| Fatal::Usage(error.to_string());
    let config = ClientConfig::new(&args.endpoints).map_err(refused)?;
    let client = Client::connect(config).await.map_err(refused)?;
    let directory = summary::directory(args.out.as_ref())?;
    let seed = rand::rng().random();
    let usual = Load::new(args.workload, seed);
    let load = Load {
        prefix: format!("kvharness/{seed:016x}/"),
        pace: Pace::Rate(args.rate),
        processes: waiting(args.rate, usual.timeout),
        ..usual
    };
    let prefix = load.prefix.clone();
    let endpoints = config_addresses(&client, &args.endpoints);
    let header = Header::new(args.workload.name()).about("endpoints", &args.endpoints.join(","));
    let header = header.asked(10, kinds.iter().map(|kind| kind.name()));
    let cannot_write =
        |error| Fatal::machine(format!("cannot write {}", directory.display()))(error);
    let work = Work::start(endpoints, load, &header, &directory.join("history.jsonl"));
    let work = work.map_err(cannot_write)?;
    let progress = Progress::new();
    progress.now(format!("keys begin with {prefix}"));
    progress.watch(work.counter());
    let mut wrong = if kinds.is_empty() {
        tokio::time::sleep(args.time).await;
        Vec::new()
    } else {
        let random = StdRng::seed_from_u64(seed);
        containers.suffer(&kinds, args.time, &work, random, &progress).await
    };
    let recorded = work.finish().await.map_err(cannot_write)?;
    progress.now("deleting the keys");
    remove(&client, &prefix).await.map_err(refused)?;
    progress.finish();
    wrong.extend(recorded.wrong.iter().map(|wrong| format!("wrong answer: {wrong}")));
    let report = check(&recorded.history, &Options::default());
    let page = directory.join("report.html");
    summary::page(&page, &recorded.history, &report)?;
    wrong.iter().for_each(|wrong| println!("{wrong}"));
    println!("{report}\nreport: {}", page.display());
    let verdict = if wrong.is_empty() { report.verdict } else { Verdict::Violation };
    if verdict != Verdict::Valid {
        let arguments: Vec<String> = std::env::args().skip(1).collect();
        println!("again:  kvharness {}", arguments.join(" "));
    }
    Ok(verdict)
}

/// Returns the client addresses in the cluster map, or `given` if it has none.
fn config_addresses(client: &Client, given: &[String]) -> Vec<String> {
    let map = client.known_map().unwrap_or_default();
    let named: Vec<String> = map.nodes.into_iter().map(|node| node.client_address).collect();
    if named.is_empty() { given.to_vec() } else { named }
}

async fn remove(client: &Client, prefix: &str) -> Result<(), quorate_client::Error> {
    let mut rows = client.scan().prefix(prefix.to_owned()).keys_only().rows();
    while let Some(row) = rows.next().await? {
        client.delete(row.key).await?;
    }
    Ok(())
}
