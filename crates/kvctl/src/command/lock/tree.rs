//! Finds and signals trees of processes.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_util::platform::process_parents;
use rustix::process::{Pid, Signal, kill_process};

/// How often to look for processes that are being stopped.
pub const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long to wait after SIGKILL, which a process that is stuck in the kernel can outlast.
pub const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// Lists the descendants of `roots` breadth first, without the subtrees of `excluded`.
pub fn descendants(roots: &[Pid], excluded: &[Pid]) -> Vec<Pid> {
    let edges: BTreeSet<_> =
        process_parents().into_iter().map(|(id, parent)| (parent, id)).collect();
    let (mut found, mut next) = (roots.to_vec(), 0);
    while let Some(parent) = found.get(next).map(|pid| pid.as_raw_nonzero().get()) {
        let children = edges.range((parent, 1)..=(parent, i32::MAX));
        let children = children.filter_map(|(_, id)| Pid::from_raw(*id));
        found.extend(children.filter(|pid| !roots.contains(pid) && !excluded.contains(pid)));
        next += 1;
    }
    found.split_off(roots.len())
}

/// Signals each process that still exists.
pub fn send(processes: &[Pid], signal: Signal) {
    for pid in processes {
        let _ = kill_process(*pid, signal);
    }
}
