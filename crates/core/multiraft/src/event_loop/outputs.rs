//! Routes each group's output to the transport, the log writer and the apply pool.

use std::sync::Arc;

use quorate_raft::{Envelope, GroupId, NodeId, Output, Ticks};
use tokio::sync::mpsc;

use crate::apply::pool::{ApplyInput, ApplyPool};
use crate::log_writer::GroupWrite;
use crate::metrics::EngineMetrics;
use crate::replica::group::Group;
use crate::replica::snapshots::SnapshotRequest;

/// Buffers the groups' outputs during an iteration.
pub(crate) struct Outputs {
    number: usize,
    pub(super) apply_pool: Arc<ApplyPool>,
    snapshots: mpsc::Sender<SnapshotRequest>,
    pub(super) metrics: Arc<EngineMetrics>,
    pub(super) send: Vec<(NodeId, Envelope)>,
    pub(super) writes: Vec<GroupWrite>,
    pub(super) apply: Vec<(GroupId, ApplyInput)>,
}

impl Outputs {
    pub(crate) fn new(
        number: usize,
        apply_pool: Arc<ApplyPool>,
        snapshots: mpsc::Sender<SnapshotRequest>,
        metrics: Arc<EngineMetrics>,
    ) -> Self {
        let (send, writes, apply) = Default::default();
        Self { number, apply_pool, snapshots, metrics, send, writes, apply }
    }

    pub(super) fn dispatch(&mut self, now: Ticks, id: GroupId, group: &mut Group, output: Output) {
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
            let (to, session) = (request.to.id, request.session);
            let request = SnapshotRequest { group: id, from: group.shard.replica, send: request };
            if self.snapshots.try_send(request).is_err() {
                // The queue is full. The core will request the snapshot again.
                group.raft.snapshot_sent(now, to, session, false);
            }
        }
        if let Some(install) = output.install {
            self.apply.push((id, ApplyInput::Install { group: id, install }));
        }
        group.handle_events(&output.events, &self.metrics);
    }
}
