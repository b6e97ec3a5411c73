//! `kvbench backup`: backups, restores and mirrors, as kvctl runs them.

use std::fs;
use std::time::{Duration, Instant};

use futures::FutureExt;
use quorate_client::{Client, ClientConfig, Error};
use quorate_loadgen::Latencies;
use tokio::time::sleep;

use super::args::{BackupArgs, BackupTrial};
use super::cluster::{Cluster, ClusterSetup, StoreKind};
use super::error::KvbenchError;
use super::kvctl::{Cost, Kvctl};
use super::load::{FILL_LIMIT, Failure, KEYS, closed_loop, key, millis, until, value};
use super::puts;
use super::quantities::{self, Quantity, Round, Row, compare};

/// The time between two samples of a mirror's lag.
const LAG_INTERVAL: Duration = Duration::from_millis(37);

/// The bits of a log time below its milliseconds.
const LOGICAL_BITS: u32 = 16;

struct Bench<'a> {
    args: &'a BackupArgs,
    setup: &'a ClusterSetup,
    kvctl: Kvctl,
}

/// Runs the selected trials.
///
/// # Errors
/// A command or request fails, or a restore has the wrong number of keys.
pub(super) async fn run(args: &BackupArgs, setup: &ClusterSetup) -> Result<Vec<Row>, KvbenchError> {
    let bench = Bench { args, setup, kvctl: Kvctl::new(args.kvctl.as_ref(), setup)? };
    let failed =
        |why: Failure| KvbenchError::Trial { trial: "backup".into(), why: why.to_string() };
    let mut rows = Vec::new();
    if bench.has(BackupTrial::Copy) || bench.has(BackupTrial::Latency) {
        rows.extend(Box::pin(bench.copy()).await.map_err(failed)?);
    }
    if bench.has(BackupTrial::Mirror) {
        rows.extend(Box::pin(bench.mirror()).await.map_err(failed)?);
    }
    Ok(rows)
}

impl Bench<'_> {
    fn has(&self, trial: BackupTrial) -> bool {
        self.args.only.contains(&trial)
    }

    async fn start(&self) -> Result<(Cluster, Client), Failure> {
        let cluster = Cluster::start(StoreKind::Quorate, self.setup).await?;
        let client = Client::new(ClientConfig::new(cluster.endpoints())?);
        Ok((cluster, client))
    }

    /// Measures puts per second on a new cluster.
    async fn put_rate(
        &self,
        name: &str,
        configure: fn(ClientConfig) -> ClientConfig,
    ) -> Result<Quantity, Failure> {
        let BackupArgs { clients, duration, .. } = *self.args;
        let (cluster, _) = self.start().await?;
        let client = Client::new(configure(ClientConfig::new(cluster.endpoints())?));
        let puts = closed_loop(clients, duration, &client, async |it| it.put(key(), value()).await);
        Ok(puts.await?.rate(name, duration))
    }

    async fn copy(&self) -> Result<Vec<Row>, Failure> {
        let (keys, few) = (self.args.keys, self.args.keys / 10);
        let (small, large) = (self.kvctl.path("small"), self.kvctl.path("large"));
        let (source, client) = self.start().await?;
        puts::fill(&client, 0..few).await?;
        let small_backup = self.back_up(&source, &small).await?;
        puts::fill(&client, few..keys).await?;
        // This also warms the caches, for dumps and backups alike.
        let backup = self.back_up(&source, &large).await?;
        let mut rounds: Vec<Round> = (0..self.args.rounds).map(|_| Round::new()).collect();
        for round in rounds.iter_mut().filter(|_| self.has(BackupTrial::Copy)) {
            round.extend(self.backup_rate(&source).await?);
        }
        for round in rounds.iter_mut().filter(|_| self.has(BackupTrial::Latency)) {
            round.extend(self.foreground(&source, &client).await?);
        }
        drop((client, source));
        if !self.has(BackupTrial::Copy) {
            return Ok(quantities::rows(&rounds));
        }

        let small_restore = self.restore(&small, few).await?;
        let unary = self.put_rate("unary puts", ClientConfig::unary).await?;
        let restore = self.restore(&large, keys).await?;
        let rate = Quantity::of_job("restore", f64::from(keys) / restore.seconds);
        let mut once = compare("keys/s", &rate, &unary);
        for (name, large, small) in
            [("backup", backup, small_backup), ("restore", restore, small_restore)]
        {
            once.extend(compare(
                &format!("peak MiB of {name}"),
                &Quantity::new(format!("{keys} keys"), large.peak_mib),
                &Quantity::new(format!("{few} keys"), small.peak_mib),
            ));
        }
        Ok(quantities::rows(&rounds).into_iter().chain(quantities::rows(&[once])).collect())
    }

    /// Takes a full backup. Releasing its hold keeps the cost of the history out of the baselines.
    async fn back_up(&self, source: &Cluster, location: &str) -> Result<Cost, Failure> {
        let cost = self.kvctl.run(source, &["backup", "create", location]).await?;
        self.kvctl.run(source, &["backup", "release", location]).await?;
        Ok(cost)
    }

    async fn backup_rate(&self, source: &Cluster) -> Result<Round, Failure> {
        let (file, location) = (self.kvctl.path("dump"), self.kvctl.path("round"));
        let dump = self.kvctl.run(source, &["dump", "--file", &file]).await?;
        let backup = self.back_up(source, &location).await?;
        fs::remove_file(file)?;
        fs::remove_dir_all(location)?;
        let [backup, dump] = [backup, dump].map(|cost| f64::from(self.args.keys) / cost.seconds);
        Ok(compare("keys/s", &Quantity::of_job("backup", backup), &Quantity::of_job("dump", dump)))
    }

    async fn foreground(&self, source: &Cluster, client: &Client) -> Result<Round, Failure> {
        let (keys, rate) = (self.args.keys, self.args.foreground_rate.into());
        let location = self.kvctl.path("round");
        let ((), alone) =
            puts::during(client, keys, rate, sleep(self.args.duration).map(Ok)).await?;
        let (_, beside) = puts::during(client, keys, rate, self.back_up(source, &location)).await?;
        fs::remove_dir_all(location)?;
        Ok(compare("put p99 in ms", &beside.p99_ms("during a backup"), &alone.p99_ms("alone")))
    }

    async fn restore(&self, location: &str, keys: u32) -> Result<Cost, Failure> {
        let (target, client) = self.start().await?;
        let cost = self.kvctl.run(&target, &["backup", "restore", location]).await?;
        match client.scan().timeout(FILL_LIMIT).count().await? {
            count if count == u64::from(keys) => Ok(cost),
            count => Err(format!("{count} of {keys} keys were restored").into()),
        }
    }

    async fn mirror(&self) -> Result<Vec<Row>, Failure> {
        let peak = self.put_rate("peak", |pipelined| pipelined).await?;
        let ((source, writer), (standby, observer)) = (self.start().await?, self.start().await?);
        let from = source.endpoints().join(",");
        let mut mirror = self.kvctl.spawn(&standby, &["mirror", "run", "--from", &from])?;
        let follows = until("the mirror follows", async || Ok(lag(&observer).await?.is_some()));
        follows.await.map_err(|why| format!("{why}\n{}", mirror.log_tail()))?;

        let begun = Instant::now();
        let sample = async {
            let mut lags = Latencies::default();
            while begun.elapsed() < 4 * self.args.duration {
                sleep(LAG_INTERVAL).await;
                lags.record(lag(&observer).await?.ok_or("the mirror began a new copy")?);
            }
            Ok(lags.summary())
        };
        let (lags, puts) = puts::during(&writer, KEYS, peak.value() / 2.0, sample).await?;
        if let Some(status) = mirror.exit_status() {
            return Err(format!("kvctl mirror run: {status}\n{}", mirror.log_tail()).into());
        }
        let mut round = compare("puts/s", &puts.rate("mirrored", begun.elapsed()), &peak);
        for (name, lag) in [("p50", lags.p50), ("p99", lags.p99), ("highest", lags.max)] {
            round.push(Quantity::new(format!("mirror lag in ms: {name}"), millis(lag)));
        }
        Ok(quantities::rows(&[round]))
    }
}

/// Returns the age of the state that a promotion would give, if there is one.
async fn lag(standby: &Client) -> Result<Option<Duration>, Error> {
    let mirrors = standby.list_mirrors().await?;
    let time = mirrors.checkpoints.first().map(|it| it.source_time).filter(|time| *time != 0);
    Ok(time.map(|time| Duration::from_millis(mirrors.now.saturating_sub(time) >> LOGICAL_BITS)))
}
