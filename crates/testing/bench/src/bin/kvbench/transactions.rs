//! `kvbench txn`: the latency, throughput and fairness of transfers, relative to puts.

mod bank;

use super::args::TxnArgs;
use super::cluster::{Cluster, ClusterSetup, StoreKind};
use super::error::KvbenchError;
use super::quantities::{self, Quantity, Round, Row};
use super::trial::Servers;
use bank::{Bank, Load, Measured};

/// Runs all rounds on a new cluster.
///
/// # Errors
/// A server exits, a trial completes no operation, or the balances do not add up.
pub(super) async fn run(args: &TxnArgs, setup: &ClusterSetup) -> Result<Vec<Row>, KvbenchError> {
    let mut cluster = Cluster::start(StoreKind::Quorate, setup).await?;
    let rounds = rounds(args, &cluster.endpoints()).await;
    cluster.check_alive()?;
    let rounds = rounds.map_err(|why| KvbenchError::Trial { trial: "transactions".into(), why })?;
    Ok(quantities::rows(&rounds))
}

async fn rounds(args: &TxnArgs, endpoints: &[String]) -> Result<Vec<Round>, String> {
    let bank = Bank::open(endpoints, args.accounts).await.map_err(|error| error.to_string())?;
    let mut rounds = Vec::new();
    for number in 1..=args.rounds {
        eprintln!("round {number} of {}", args.rounds);
        rounds.push(round(&bank, args).await?);
    }
    bank.audit().await?;
    Ok(rounds)
}

async fn round(bank: &Bank, args: &TxnArgs) -> Result<Round, String> {
    let TxnArgs { clients, accounts, hot_accounts, duration, .. } = *args;
    let put = bank.measure(Load::Put, 1, duration).await?;
    let transfer = bank.measure(Load::TwoShards, 1, duration).await?;
    let puts = bank.measure(Load::Put, clients, duration).await?;
    let transfers = bank.measure(Load::Among(accounts), clients, duration).await?;
    let alone = bank.measure(Load::Among(hot_accounts), 1, duration).await?;
    let hot = bank.measure(Load::Among(hot_accounts), clients, duration).await?;
    let p50 = |name: &str, of: &Measured| Quantity::of_load(name, of.p50_ms, of.failed);
    let rate = |name: String, of: &Measured| Quantity::of_load(name, of.per_second, of.failed);
    let many = format!("{clients} clients, {accounts} accounts");
    let few = format!("{clients} clients, {hot_accounts} accounts");
    let rate_ratio = transfers.per_second / puts.per_second;
    Ok(vec![
        p50("1 client: put p50, ms", &put),
        p50("1 client: two-shard transfer p50, ms", &transfer),
        Quantity::new("1 client: transfer / put latency", transfer.p50_ms / put.p50_ms),
        rate(format!("{many}: puts per second"), &puts),
        rate(format!("{many}: transfers per second"), &transfers),
        Quantity::new(format!("{many}: transfer / put rate"), rate_ratio),
        rate(format!("1 client, {hot_accounts} accounts: transfers per second"), &alone),
        rate(format!("{few}: transfers per second"), &hot),
        Quantity::new(format!("{few}: rate / that of 1 client"), hot.per_second / alone.per_second),
        Quantity::new(format!("{few}: least commits of a client"), hot.least_per_client as f64),
        Quantity::new(format!("{few}: median commits of a client"), hot.median_per_client as f64),
    ])
}
