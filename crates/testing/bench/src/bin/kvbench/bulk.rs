//! `kvbench load`: the rate of `kvctl load`, compared with that of `kvctl bench put`.

use std::fs::File;
use std::io::{BufWriter, Write as _};

use serde_json::Value;

use super::args::LoadArgs;
use super::cluster::{Cluster, ClusterSetup, StoreKind};
use super::error::KvbenchError;
use super::kvctl::{Cost, Kvctl};
use super::load::Failure;
use super::quantities::{self, Quantity, Round, Row};
use super::table::VALUE_SIZE;
use super::trial::TrialConfig;

/// Runs all rounds.
///
/// # Errors
/// A command fails, or a load does not report every record as expected.
pub(super) async fn run(args: &LoadArgs, setup: &ClusterSetup) -> Result<Vec<Row>, KvbenchError> {
    let kvctl = Kvctl::new(args.kvctl.as_ref(), setup)?;
    let cluster = Cluster::start(StoreKind::Quorate, setup).await?;
    let mut rounds = Vec::new();
    for number in 0..args.rounds {
        let failed =
            |why: Failure| KvbenchError::Trial { trial: "load".into(), why: why.to_string() };
        rounds.push(round(args, &kvctl, &cluster, number.into()).await.map_err(failed)?);
    }
    Ok(quantities::rows(&rounds))
}

async fn round(
    args: &LoadArgs,
    kvctl: &Kvctl,
    cluster: &Cluster,
    number: u64,
) -> Result<Round, Failure> {
    let duration = format!("--duration={}ms", args.duration.as_millis());
    let puts = kvctl.run(cluster, &["bench", "put", &duration, "--output=json"]).await?;
    let put_rate = count(&puts, "count")? as f64 / args.duration.as_secs_f64();
    let mut round = vec![Quantity::of_load("keys/s: bench put", put_rate, count(&puts, "failed")?)];
    let (path, config) =
        (kvctl.path("records.tsv"), TrialConfig { is_scattered: true, ..Default::default() });
    for (keys, fill, counted) in
        [("new", 'a', "put"), ("changed", 'b', "put"), ("unchanged", 'b', "unchanged")]
    {
        let (mut file, value) =
            (BufWriter::new(File::create(&path)?), fill.to_string().repeat(VALUE_SIZE));
        for key in number * args.keys..(number + 1) * args.keys {
            writeln!(file, "{}\t{value}", config.key(key).escape_ascii())?;
        }
        file.flush()?;
        let load = kvctl.run(cluster, &["load", &path, "--output=json"]).await?;
        if count(&load, counted)? != args.keys {
            return Err(format!("expected {} {counted}: {}", args.keys, load.output).into());
        }
        let rate = args.keys as f64 / load.seconds;
        round.push(Quantity::of_job(format!("keys/s: load of {keys} keys"), rate));
        round.push(Quantity::new(
            format!("keys/s: load of {keys} keys / bench put"),
            rate / put_rate,
        ));
    }
    Ok(round)
}

/// Returns a number from a command's JSON output.
fn count(command: &Cost, name: &str) -> Result<u64, Failure> {
    let mut objects = command.output.lines().filter_map(|line| serde_json::from_str(line).ok());
    let found = objects.find_map(|object: Value| object[name].as_u64());
    found.ok_or_else(|| format!("kvctl did not report {name}: {}", command.output).into())
}
