//! The apply thread's part in [repairing](crate::engine::repair) a replica.

use quorate_raft::{GroupId, Index, ReplicationSession};
use quorate_state_machine::{ApplyError, StateMachine};
use tracing::{info, warn};

use super::ApplyThread;
use super::applier::{Applier, publish_map};
use crate::panic_guard::guarded;
use crate::replica::handle::damage::StateDamage;

/// A step that [`Engine::repair`](crate::Engine::repair) takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairStep {
    /// Stop serving and applying, so that a snapshot of the leader is not behind the state.
    Pause,
    /// Apply the held entries. The replica stays paused if it still cannot.
    Resume,
    /// Pause, and drop the rows to make room for the snapshot.
    DiscardRows,
}

impl ApplyThread {
    pub(super) fn repair(&mut self, group: GroupId, step: RepairStep) {
        let Some(applier) = self.appliers.get_mut(&group).filter(|it| !it.stopped) else { return };
        match step {
            // A snapshot may have repaired the replica since the step was chosen.
            RepairStep::Pause | RepairStep::DiscardRows if !applier.shard.has_damage() => {}
            RepairStep::Pause => applier.pause(),
            RepairStep::Resume => {
                if applier.resume() {
                    applier.machine.iter().for_each(|machine| publish_map(machine, &self.map));
                    self.apply(group, Vec::new());
                }
            }
            RepairStep::DiscardRows => {
                applier.pause();
                let why = "its rows are dropped, because the disk has no room for a second copy";
                applier.shard.set_state_damage(StateDamage::Whole, &why);
                applier.store.discard_rows();
                applier.publish();
            }
        }
    }

    /// Handles a snapshot that the core has not taken. It replaces the state of a damaged replica
    /// if the log is committed that far, and so agrees with it. Otherwise it is dropped here,
    /// because that blocks on the disk, and promptly, because it prevents receiving another.
    pub(super) fn decided(&mut self, group: GroupId, session: ReplicationSession, commit: Index) {
        let Some(installer) = self.staged.take(group, session) else { return };
        let Some(applier) = self.appliers.get_mut(&group) else { return };
        let index = installer.meta().last.index;
        if applier.shard.state_damage().is_none() || index > commit {
            return;
        }
        match applier.install(installer, &self.map, &self.metrics) {
            // The core still waits for the held entries, even those that the snapshot covers.
            Ok(()) => self.apply(group, Vec::new()),
            Err(error) => warn!(shard = group.0, %error, "snapshot: not installed"),
        }
    }
}

impl Applier {
    /// Holds further entries. The state machine is dropped, since a failed entry may have changed
    /// it.
    pub(super) fn pause(&mut self) {
        self.machine = None;
        self.shard.set_paused(true);
    }

    /// Handles a failure to apply an entry or to load the state machine.
    pub(crate) fn fail(&mut self, error: &ApplyError) {
        match error {
            ApplyError::Storage(error) if error.is_fatal() => self.fatal.exit(error),
            ApplyError::Storage(error) if error.is_damage() || error.is_transient() => {
                info!(shard = self.shard.group.0, %error, "replica: paused until it can apply");
                self.shard.report(error);
                self.pause();
            }
            ApplyError::Storage(error) => self.fatal.exit(error),
            _ => self.stop(&error.to_string()),
        }
    }

    /// Loads the state machine of a paused replica. Returns whether that succeeded.
    fn resume(&mut self) -> bool {
        if self.machine.is_some() || self.shard.state_damage() == Some(StateDamage::Whole) {
            return false;
        }
        match self.store.open_rows() {
            Err(error) if error.is_fatal() => self.fatal.exit(&error),
            Err(_) => return false,
            Ok(()) => {}
        }
        match guarded(|| StateMachine::load(&self.store, None)) {
            Ok(Ok(machine)) => self.set_machine(machine),
            Ok(Err(error)) => self.fail(&error),
            Err(panicked) => self.stop(&panicked.to_string()),
        }
        self.machine.is_some()
    }
}
