//! CPU quotas of servers, and the evidence that they were what limited a trial.

use std::io;
use std::time::{Duration, Instant};

use quorate_testkit::cgroups::{Cgroup, Limit};
use serde::Serialize;

use super::error::KvbenchError;
use super::usage;

/// The CPU time that a server may use in each period.
#[derive(Clone, Copy, Debug)]
pub(super) struct Quota {
    pub(super) time: Duration,
    pub(super) period: Duration,
}

/// A cgroup for each server, which is removed on drop.
#[derive(Debug)]
pub(super) struct Quotas {
    quota: Quota,
    groups: Vec<(u32, Cgroup)>,
}

/// The counters at one moment.
pub(super) struct Reading {
    at: Instant,
    /// Each server's CPU time and throttled periods.
    servers: Vec<(Duration, u64)>,
    machine_idle: Duration,
}

/// How busy the servers and the machine were, as fractions.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Saturation {
    /// The part of their quotas that all servers used.
    pub(super) mean_quota: f64,
    /// The same for the busiest server.
    pub(super) busiest_quota: f64,
    /// The periods in which the most throttled server was throttled.
    pub(super) throttled: f64,
    /// The use of all cores by all processes.
    pub(super) machine: f64,
}

impl Quotas {
    /// Moves each process into a new cgroup.
    ///
    /// # Errors
    /// This process may not create cgroups.
    pub(super) fn impose(
        quota: Quota,
        pids: impl Iterator<Item = u32>,
    ) -> Result<Quotas, KvbenchError> {
        let limit = Limit::Cpu { quota: quota.time, period: quota.period };
        let groups = pids.map(|pid| Ok((pid, Cgroup::new(pid, limit).map_err(io::Error::other)?)));
        let context = KvbenchError::io("CPU quotas need root and a writable /sys/fs/cgroup");
        Ok(Quotas { quota, groups: groups.collect::<io::Result<_>>().map_err(context)? })
    }

    /// Reads the counters.
    ///
    /// # Errors
    /// A server has exited.
    pub(super) fn read(&self) -> Result<Reading, KvbenchError> {
        let server =
            |(pid, group): &(u32, Cgroup)| Ok((usage::of_process(*pid)?.cpu, group.hits()));
        let read = || {
            let servers = self.groups.iter().map(server).collect::<io::Result<_>>()?;
            Ok(Reading { at: Instant::now(), servers, machine_idle: usage::machine_idle()? })
        };
        read().map_err(KvbenchError::io("cannot read the use of the CPU quotas"))
    }

    /// Returns the saturation since an earlier reading.
    ///
    /// # Errors
    /// A server has exited.
    pub(super) fn since(&self, before: &Reading) -> Result<Saturation, KvbenchError> {
        let after = self.read()?;
        let elapsed = after.at - before.at;
        let periods = elapsed.div_duration_f64(self.quota.period);
        let idle = after.machine_idle.saturating_sub(before.machine_idle).div_duration_f64(elapsed);
        let mut all = Saturation { machine: 1.0 - idle, ..Saturation::default() };
        for ((cpu, hits), (cpu_before, hits_before)) in after.servers.iter().zip(&before.servers) {
            let used = cpu.saturating_sub(*cpu_before).div_duration_f64(self.quota.time) / periods;
            all.mean_quota += used / self.groups.len() as f64;
            all.busiest_quota = all.busiest_quota.max(used);
            all.throttled = all.throttled.max(hits.saturating_sub(*hits_before) as f64 / periods);
        }
        Ok(all)
    }
}
