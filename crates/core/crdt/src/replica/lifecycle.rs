//! Opening a writer, handing its journal over, and closing it.

use super::state::{Identity, Phase, Replica};
use crate::Command;

impl Replica {
    /// Stops accepting updates and gossip. Seals rely on this being final, so its cause must be
    /// durable: the replica has left the stored map, or its journal is damaged.
    pub fn hand_over(&self, is_damaged: bool) {
        self.state.lock().handover.get_or_insert_default().is_damaged |= is_damaged;
    }

    /// Returns the command that takes the writer to its next phase, if it is ready for that.
    pub fn lifecycle_command(&self) -> Option<Command> {
        let Identity { writer, node, incarnation, .. } = self.identity;
        let state = self.state.lock();
        let lost = state.handover.as_ref().is_some_and(|handover| handover.is_damaged);
        match state.phase() {
            Phase::Opening => Some(Command::OpenWriter { writer, node, incarnation }),
            Phase::HandingOver if state.unsettled() == 0 => {
                Some(Command::CloseWriter { writer, lost, after: Vec::new() })
            }
            Phase::Open | Phase::HandingOver | Phase::Closed => None,
        }
    }
}
