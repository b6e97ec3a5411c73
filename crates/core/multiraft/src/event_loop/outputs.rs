//! Routes each group's output to the transport, the log writer and the apply pool.

use std::sync::Arc;

use quorate_raft::{Envelope, GroupId, NodeId, Output};

use crate::apply::pool::{ApplyInput, ApplyPool};
use crate::log_writer::GroupWrite;
use crate::mailbox::inbox::Inbox;
use crate::metrics::EngineMetrics;
use crate::replica::group::Group;
use crate::replica::lagging::CatchUpInput;
use crate::replica::snapshots::SnapshotRequest;

/// Buffers the groups' outputs during an iteration.
pub(crate) struct Outputs {
    number: usize,
    pub(super) apply_pool: Arc<ApplyPool>,
    catch_up_inbox: Arc<Inbox<CatchUpInput>>,
    pub(super) metrics: Arc<EngineMetrics>,
    pub(super) send: Vec<(NodeId, Envelope)>,
    pub(super) writes: Vec<GroupWrite>,
    pub(super) apply: Vec<(GroupId, ApplyInput)>,
    pub(super) catch_up: Vec<CatchUpInput>,
}

impl Outputs {
    pub(crate) fn new(
        number: usize,
        apply_pool: Arc<ApplyPool>,
        catch_up_inbox: Arc<Inbox<CatchUpInput>>,
        metrics: Arc<EngineMetrics>,
    ) -> Self {
        let (send, writes, apply, catch_up) = Default::default();
        Self { number, apply_pool, catch_up_inbox, metrics, send, writes, apply, catch_up }
    }

    pub(super) fn flush_catch_up(&mut self) {
        for input in self.catch_up.drain(..) {
            if matches!(input, CatchUpInput::Compacted(_)) {
                // If the disk is too slow for these entries, the gap ends the backlog.
                let _ = self.catch_up_inbox.offer_urgent(input);
            } else {
                self.catch_up_inbox.complete(input);
            }
        }
    }

    pub(super) fn dispatch(&mut self, id: GroupId, group: &mut Group, output: Output) {
        self.send.extend(output.send.into_iter().map(|envelope| (envelope.to.node, envelope)));
        if let Some(persist) = output.persist {
            let replica = group.shard.replica.id;
            self.writes.push(GroupWrite { group: id, replica, event_loop: self.number, persist });
        }
        if !output.committed.is_empty() {
            let entries = group.match_waiters(output.committed, &self.metrics);
            self.apply.push((id, ApplyInput::Entries { group: id, entries }));
        }
        for (read, outcome) in output.reads {
            group.finish_read(read, outcome);
        }
        for request in output.snapshots {
            let request = SnapshotRequest { group: id, from: group.shard.replica, send: request };
            group.lagging.request(&group.raft, request, &mut self.catch_up);
        }
        if let Some(install) = output.install {
            self.apply.push((id, ApplyInput::Install { group: id, install }));
        }
        group.handle_events(&output.events, &self.metrics);
    }
}
