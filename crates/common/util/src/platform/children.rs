//! Support for supervising a tree of processes.

use std::fs;
use std::process::Command;

/// Makes this process the parent of its orphaned descendants, which it must then reap. Does nothing
/// where the system does not support that.
pub fn adopt_orphans() {
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(Some(rustix::process::getpid()));
}

/// Returns the signals that are known to be ignored, as SIGHUP is under `nohup`.
#[must_use]
pub fn ignored_signals() -> Vec<i32> {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u128::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    (1..=128).filter(|signal| (mask >> (signal - 1)) & 1 == 1).collect()
}

/// Returns the signals that end a process on this system, but not on every Unix. The C library
/// reserves the first real-time signals, and refuses handlers for them.
#[must_use]
pub fn system_fatal_signals() -> Vec<i32> {
    cfg_select! {
        target_os = "linux" => {
            use rustix::process::Signal;
            let named = [Signal::IO, Signal::POWER, Signal::STKFLT].map(Signal::as_raw);
            named.into_iter().chain(32..=64).collect()
        }
        _ => Vec::new(),
    }
}

/// Returns the id of each visible process, with that of its parent.
#[must_use]
pub fn process_parents() -> Vec<(i32, i32)> {
    let Ok(entries) = fs::read_dir("/proc") else { return parents_from_ps().unwrap_or_default() };
    let parents = entries.flatten().filter_map(|entry| {
        let id = entry.file_name().to_str()?.parse().ok()?;
        let stat = fs::read(entry.path().join("stat")).ok()?;
        // Field 4. Field 2, the command in parentheses, may contain any bytes.
        let rest = str::from_utf8(stat.rsplit(|byte| *byte == b')').next()?).ok()?;
        Some((id, rest.split_whitespace().nth(1)?.parse().ok()?))
    });
    parents.collect()
}

fn parents_from_ps() -> Option<Vec<(i32, i32)>> {
    let output = Command::new("ps").args(["-A", "-o", "pid=", "-o", "ppid="]).output().ok()?;
    let parents = str::from_utf8(&output.stdout).ok()?.lines().filter_map(|line| {
        let (id, parent) = line.trim().split_once(' ')?;
        Some((id.parse().ok()?, parent.trim().parse().ok()?))
    });
    Some(parents.collect())
}
