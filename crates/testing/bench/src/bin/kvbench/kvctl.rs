//! Runs kvctl, and measures its time and memory.

use std::fs;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::cluster::{Cluster, ClusterSetup, temporary_directory};
use crate::error::KvbenchError;
use crate::load::Failure;
use crate::process::ServerProcess;

/// The resolution of the time. Memory that is first used in the last interval is missed.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

const TIME_LIMIT: Duration = Duration::from_secs(3_600);

/// The binary, and a directory for its files.
pub(super) struct Kvctl {
    binary: PathBuf,
    directory: TempDir,
}

/// What a command used.
pub(super) struct Cost {
    pub(super) seconds: f64,
    pub(super) peak_mib: f64,
    /// The end of its output.
    pub(super) output: String,
}

impl Kvctl {
    /// Locates the binary, by default next to `kvnode`.
    ///
    /// # Errors
    /// The binary is missing, or the directory cannot be created.
    pub(super) fn new(named: Option<&PathBuf>, setup: &ClusterSetup) -> Result<Self, KvbenchError> {
        let binary = named.cloned().unwrap_or_else(|| setup.kvnode.with_file_name("kvctl"));
        if !binary.is_file() {
            return Err(KvbenchError::Usage(format!(
                "kvctl not found at {}: build it (cargo build --release --bin kvctl) or specify \
                 its path (--kvctl FILE)",
                binary.display()
            )));
        }
        Ok(Kvctl { binary, directory: temporary_directory(setup)? })
    }

    pub(super) fn path(&self, name: &str) -> String {
        self.directory.path().join(name).display().to_string()
    }

    pub(super) fn spawn(
        &self,
        cluster: &Cluster,
        words: &[&str],
    ) -> Result<ServerProcess, Failure> {
        let mut arguments = vec![format!("--endpoints={}", cluster.endpoints().join(","))];
        arguments.extend(words.iter().map(ToString::to_string));
        let log = self.path("kvctl.log");
        fs::write(&log, "")?;
        Ok(ServerProcess::start(&self.binary, &arguments, log.into())?)
    }

    /// Runs a command, which must succeed.
    pub(super) async fn run(&self, cluster: &Cluster, words: &[&str]) -> Result<Cost, Failure> {
        let (begun, mut process, mut peak) = (Instant::now(), self.spawn(cluster, words)?, 0);
        let status = loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            peak = process.peak_resident().unwrap_or(peak);
            match process.exit_status() {
                Some(status) => break status,
                None if begun.elapsed() > TIME_LIMIT => break format!("over {TIME_LIMIT:?}"),
                None => {}
            }
        };
        let command = words.join(" ");
        if status != ExitStatus::default().to_string() {
            return Err(format!("kvctl {command}: {status}\n{}", process.log_tail()).into());
        }
        let (seconds, peak_mib) = (begun.elapsed().as_secs_f64(), peak as f64 / f64::from(1 << 20));
        eprintln!("kvctl {command}: {seconds:.2} s, {peak_mib:.0} MiB");
        Ok(Cost { seconds, peak_mib, output: process.log_tail() })
    }
}
