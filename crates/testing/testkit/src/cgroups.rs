//! Memory and CPU limits through cgroups.
//!
//! A host may mount cgroup v1, v2 or both. Each controller belongs to only one of them.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The v1 mount point, with a directory per controller.
const VERSION_1: &str = "/sys/fs/cgroup";

/// The v2 mount points in unified and hybrid mode.
const VERSION_2: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];

/// A group's name is this prefix and the id of its process.
const PREFIX: &str = "quorate-";

/// A resource limit.
#[derive(Clone, Copy, Debug)]
pub enum Limit {
    /// Bytes of additional memory. At the limit, the process blocks instead of being killed.
    Memory(u64),
    /// CPU time, summed over all cores.
    Cpu {
        /// The time in each period, at least 1 ms.
        quota: Duration,
        /// From 1 ms to 1 s.
        period: Duration,
    },
}

/// A control file, its limited value and its unlimited value.
type Setting = (&'static str, String, &'static str);

impl Limit {
    fn controller(self) -> &'static str {
        match self {
            Limit::Memory(_) => "memory",
            Limit::Cpu { .. } => "cpu",
        }
    }

    /// Returns the v1 settings, the limit first.
    fn version_1(self) -> Vec<Setting> {
        match self {
            Limit::Memory(bytes) => vec![
                ("memory.limit_in_bytes", bytes.to_string(), "-1"),
                ("memory.oom_control", "1".to_owned(), "0"),
            ],
            Limit::Cpu { quota, period } => vec![
                ("cpu.cfs_quota_us", quota.as_micros().to_string(), "-1"),
                ("cpu.cfs_period_us", period.as_micros().to_string(), "100000"),
            ],
        }
    }

    /// Returns the v2 settings.
    fn version_2(self) -> Vec<Setting> {
        match self {
            // Exceeding `memory.max` would kill the process.
            Limit::Memory(bytes) => vec![("memory.high", bytes.to_string(), "max")],
            Limit::Cpu { quota, period } => {
                let max = format!("{} {}", quota.as_micros(), period.as_micros());
                vec![("cpu.max", max, "max 100000")]
            }
        }
    }

    /// Returns the file and line prefix of each counter of limit hits.
    fn counters(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Limit::Memory(_) => &[("memory.failcnt", ""), ("memory.events", "high ")],
            Limit::Cpu { .. } => &[("cpu.stat", "nr_throttled ")],
        }
    }
}

/// A cgroup with one process, which returns to its original cgroup on drop.
#[derive(Debug)]
pub struct Cgroup {
    path: PathBuf,
    /// The group that the process was in.
    before: PathBuf,
    pid: u32,
    limit: Limit,
    settings: Vec<Setting>,
}

/// Returns the path from the line of `/proc/PID/cgroup` whose controller list matches.
fn group_of(pid: u32, is_it: impl Fn(&str) -> bool) -> String {
    let of_process = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    let path = of_process.lines().find_map(|line| {
        let (_, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(':')?;
        is_it(controllers).then_some(path)
    });
    path.unwrap_or_default().trim_start_matches('/').to_owned()
}

/// Returns the v2 root if it has this controller.
fn second(controller: &str) -> Option<PathBuf> {
    let has = |root: &&Path| {
        let all = fs::read_to_string(root.join("cgroup.controllers")).unwrap_or_default();
        all.split_whitespace().any(|name| name == controller)
    };
    VERSION_2.map(Path::new).iter().find(|root| has(root)).map(|root| (*root).to_owned())
}

/// Removes the empty groups of exited processes, which remain if their creator got SIGKILL.
fn remove_abandoned(parent: &Path) {
    for group in fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = group.file_name();
        let pid = name.to_str().and_then(|name| name.strip_prefix(PREFIX)?.parse().ok());
        if pid.is_some_and(|pid| crate::process::process_state(pid).is_none()) {
            let _ = fs::remove_dir(group.path());
        }
    }
}

impl Cgroup {
    /// Moves a process into a new cgroup with this limit.
    ///
    /// # Errors
    /// Fails without root, or if the controller is not mounted.
    pub fn new(pid: u32, limit: Limit) -> Result<Cgroup, String> {
        let controller = limit.controller();
        let failed = |error| format!("cannot create a {controller} cgroup: {error}");
        let first = Path::new(VERSION_1).join(controller);
        let is_first = first.join("cgroup.procs").exists();
        let (root, now, settings) = if is_first {
            let now = group_of(pid, |all| all.split(',').any(|name| name == controller));
            (first, now, limit.version_1())
        } else {
            let root = second(controller).ok_or(format!("no {controller} cgroup controller"))?;
            fs::write(root.join("cgroup.subtree_control"), format!("+{controller}"))
                .map_err(failed)?;
            (root, group_of(pid, str::is_empty), limit.version_2())
        };
        let before = root.join(now);
        // In a container, the process's cgroup may be outside the mounted subtree.
        let before = if before.join("cgroup.procs").exists() { before } else { root.clone() };
        // In v2, only the root may hold both processes and limited child groups.
        let parent = if is_first { &before } else { &root };
        remove_abandoned(parent);
        let path = parent.join(format!("{PREFIX}{pid}"));
        let group = Cgroup { path, before, pid, limit, settings };
        fs::create_dir_all(&group.path).map_err(failed)?;
        for (file, value, _) in &group.settings {
            fs::write(group.path.join(file), value).map_err(failed)?;
        }
        fs::write(group.path.join("cgroup.procs"), pid.to_string()).map_err(failed)?;
        Ok(group)
    }

    /// Returns how often the process has hit the limit: for CPU time, in how many periods.
    #[must_use]
    pub fn hits(&self) -> u64 {
        let counts = self.limit.counters().iter().filter_map(|(file, name)| {
            let text = fs::read_to_string(self.path.join(file)).unwrap_or_default();
            text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok())
        });
        counts.sum()
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // Lift the limits first, to unblock a process that waits for memory.
        for (file, _, none) in &self.settings {
            let _ = fs::write(self.path.join(file), none);
        }
        // The process may have exited. Only an empty cgroup can be removed.
        let _ = fs::write(self.before.join("cgroup.procs"), self.pid.to_string());
        let _ = fs::remove_dir(&self.path);
    }
}
