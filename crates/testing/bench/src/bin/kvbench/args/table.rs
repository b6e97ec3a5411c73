//! The command line of `kvbench table`.

use std::path::PathBuf;

use clap::{ValueEnum, value_parser};

use super::{CommonArgs, SHARDS, etcd};
use crate::error::KvbenchError;
use crate::table::{self, Entrant, Scale, Scenario};

#[derive(Debug, clap::Args)]
pub(crate) struct TableArgs {
    /// etcd binaries; each row is compared with the best of them [default: etcd in PATH]
    #[arg(long, value_name = "FILE,…", value_delimiter = ',', conflicts_with = "without_etcd")]
    pub(crate) etcd: Vec<PathBuf>,

    #[command(flatten)]
    pub(crate) common: CommonArgs,

    /// Value for kvnode --log-store [default: kvnode's default]
    #[arg(long, value_name = "STORE")]
    pub(crate) log_store: Option<String>,

    /// Scenarios to run [default: all]
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pub(crate) only: Vec<Scenario>,

    /// Number of rounds; cache, age and leader always run once
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = value_parser!(u32).range(1..=1_000))]
    pub(crate) rounds: u32,

    /// Run a quick smoke test, whose results are not meaningful
    #[arg(long, conflicts_with = "rounds")]
    pub(crate) short: bool,

    /// Also plot throughput and latency by number of clients to this SVG file
    #[arg(long, value_name = "FILE")]
    pub(crate) plot: Option<PathBuf>,
}

impl TableArgs {
    /// Returns the scenarios to run and their scale.
    pub(crate) fn scenarios(&self) -> (Vec<Scenario>, Scale) {
        let all = Scenario::value_variants();
        let wanted = |scenario: &Scenario| self.only.is_empty() || self.only.contains(scenario);
        let scale = if self.short { Scale::short() } else { Scale::full(self.rounds) };
        let plot = self.plot.as_ref().map(|_| Scenario::Curve);
        (all.iter().copied().filter(wanted).chain(plot).collect(), scale)
    }

    /// Returns the configurations to measure.
    ///
    /// # Errors
    /// A binary is missing, or etcd does not report its version.
    pub(crate) fn entrants(&self) -> Result<Vec<Entrant>, KvbenchError> {
        let setup = self.common.setup(SHARDS, self.log_store.clone())?;
        let etcds = match &self.etcd[..] {
            _ if self.common.without_etcd => Vec::new(),
            [] => vec![etcd(None)?],
            named => named.iter().map(|named| etcd(Some(named))).collect::<Result<_, _>>()?,
        };
        table::entrants(&setup, &etcds)
    }
}
