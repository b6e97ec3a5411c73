//! Monitors an event loop's quiesced groups through node-level liveness.

use quorate_raft::{GroupId, Ticks};

use super::{EventLoop, LoopState, QUIESCE_CHECK_TICKS, pulse};

impl EventLoop {
    /// Passes node-level liveness and clocks to a quiesced group before an input wakes it, since
    /// its own information is stale.
    pub(super) fn prepare_to_wake(&mut self, now: Ticks, id: GroupId) {
        if self.state.quiesced > 0
            && let Some(group) = self.state.groups.get_mut(&id)
            && let Some(quiesced) = &group.quiesced
        {
            let liveness = self.liveness.lock();
            group.raft.leader_heard(liveness.heard(now, quiesced));
            group.raft.report_clocks(|node| liveness.clock(node));
        }
    }

    /// Sends pulses, wakes the quiesced groups that are overdue, and publishes the freshness of the
    /// rest.
    pub(super) fn check_quiesced(&mut self, now: Ticks) {
        let clock = self.clock.unix_millis();
        let liveness = self.liveness.clone();
        let mut liveness = liveness.lock();
        let pulses = liveness.beat(now, clock).into_iter();
        self.out.send.extend(pulses.map(|(to, message)| pulse(self.node, to, message)));
        self.state.next_quiesce_check = liveness.next_beat().min(now.after(QUIESCE_CHECK_TICKS));
        let overdue = liveness.overdue(now);
        let LoopState { groups, touched, .. } = &mut self.state;
        for (id, group) in groups {
            let Some(quiesced) = &mut group.quiesced else { continue };
            if overdue.iter().any(|overdue| overdue.concerns(quiesced)) {
                group.raft.leader_heard(liveness.heard(now, quiesced));
                group.raft.wake(now);
                group.touch(*id, touched);
            } else if let Some(since) = liveness.since(now, quiesced) {
                group.publish_freshness(since);
            }
        }
    }
}
