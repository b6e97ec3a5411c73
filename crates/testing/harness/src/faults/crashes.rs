//! Crashes at the steps of two-phase commit.
//!
//! A debug build of `kvnode` exits at a step if it can remove a file of that name.
//! All nodes share one directory, so exactly one of them crashes.

use std::fs;
use std::time::Duration;

use quorate_checker::FaultState;

use super::{ActiveFault, FaultKind, Nemesis, Undo, names};
use crate::cluster::{Cluster, Exit, TIMEOUT};
use crate::wait::try_until;

/// How long to wait for a transaction to reach the step.
const TRIGGER_TIMEOUT: Duration = Duration::from_secs(8);

/// How a node exits at a crash point.
const CRASHED: Exit = Exit::Code(99);

impl FaultKind {
    /// Returns the name of the node's crash point, if the fault is a crash in a transaction.
    #[must_use]
    pub fn crash_point(self) -> Option<&'static str> {
        Some(match self {
            FaultKind::CrashBegun => "TxnBegun",
            FaultKind::CrashPreparing => "TxnShardPrepared",
            FaultKind::CrashPrepared => "TxnPrepared",
            FaultKind::CrashDeciding => "TxnDecideProposed",
            FaultKind::CrashDecided => "TxnDecided",
            FaultKind::CrashResolving => "TxnShardResolved",
            FaultKind::CrashResolved => "TxnResolved",
            FaultKind::CrashAborting => "TxnAborting",
            FaultKind::CrashRecovering => "TxnOutcomeLearned",
            _ => return None,
        })
    }
}

/// Enables the crash points from each node's next start.
pub(super) fn prepare(cluster: &mut Cluster) {
    let directory = cluster.directory().display().to_string();
    for id in cluster.ids() {
        cluster.set_env(id, "SEEDED_CRASHES", &directory);
    }
}

impl Nemesis<'_> {
    pub(super) async fn crash(&mut self, kind: FaultKind) -> Result<ActiveFault, String> {
        let mut victims = Vec::new();
        if kind == FaultKind::CrashRecovering {
            // Participants recover when their coordinator has died.
            victims.push(self.crash_at(FaultKind::CrashDeciding).await?);
        }
        match self.crash_at(kind).await {
            Ok(victim) => victims.push(victim),
            Err(reason) if victims.is_empty() => return Err(reason),
            Err(reason) => {
                let (first, target) = (FaultKind::CrashDeciding.name(), names(&victims));
                self.workers.record_fault(first, &target, FaultState::Installed, &victims);
                self.cluster.start_missing();
                self.workers.record_fault(first, &target, FaultState::Undone, &[]);
                return Err(reason);
            }
        }
        let fault = ActiveFault::new(kind, names(&victims), Undo::Start).on(&victims);
        Ok(ActiveFault { ended: victims, ..fault })
    }

    /// Returns the first node that reaches the step, once it has exited.
    async fn crash_at(&mut self, kind: FaultKind) -> Result<u64, String> {
        let point = kind.crash_point().ok_or("the fault has no crash point")?;
        let trigger = self.cluster.directory().join(point);
        fs::write(&trigger, "").map_err(|error| error.to_string())?;
        try_until(TRIGGER_TIMEOUT, || async { (!trigger.exists()).then_some(()) }).await;
        if fs::remove_file(&trigger).is_ok() {
            return Err("no node reached the step; only a debug build has crash points".into());
        }
        let has_exited = |id: &u64| self.cluster.is_running(*id) && self.cluster.has_exited(*id);
        let victim =
            try_until(TIMEOUT, || async { self.cluster.ids().into_iter().find(has_exited) });
        let victim = victim.await.ok_or("no node exited")?;
        let exit = self.cluster.wait_exit(victim);
        if exit != CRASHED {
            self.violations.push(format!("{kind}: n{victim} exited unexpectedly with {exit:?}"));
        }
        Ok(victim)
    }

    /// Requires that a majority releases the intents of a crashed coordinator while it stays down.
    pub(super) async fn require_release(&mut self, fault: &ActiveFault) {
        let voters = self.cluster.ids().len() - self.readers.len();
        if 2 * fault.ended.len() < voters
            && let Err(reason) = self.cluster.wait_intents_released().await
        {
            self.violations.push(format!("{} of {}: {reason}", fault.kind, fault.target));
        }
    }
}
