//! Passes Raft messages and incoming snapshots between the transport and the engine.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_controller::{ConnectedPeers, CopyRateLimiter, LoadMonitor, MapSourceHint};
use quorate_multiraft::clock::Clock;
use quorate_multiraft::clock::offsets::{self, ClockOffsets};
use quorate_multiraft::{Engine, InstallError, MapCell, Outbox};
use quorate_proto::raft::v1::GossipMessage;
use quorate_proto::v1::{NodePhase, PeerStatus};
use quorate_raft::{Envelope, GroupId, Message, NodeId, ReplicaId};
use quorate_router::lifecycle::Lifecycle;
use quorate_router::node_context::duration;
use quorate_service::health::PeerSource;
use quorate_storage::{Disk, DiskLevel, Installer};
use quorate_transport::{
    CopyPace, Inbound, LinkKind, PeerHello, SnapshotHeader, SnapshotSink, Transport,
};
use tokio::sync::{mpsc, oneshot};
use tracing::{debug, error, info};

/// The engine's outbox. The transport starts after the engine, and messages sent before it is
/// attached are dropped, which Raft tolerates.
#[derive(Default)]
pub struct EngineOutbox {
    transport: OnceLock<Transport>,
}

impl EngineOutbox {
    /// Starts sending through `transport`.
    pub fn attach(&self, transport: Transport) {
        // Called only once, at startup.
        let _ = self.transport.set(transport);
    }
}

impl Outbox for EngineOutbox {
    fn send_all(&self, batch: &mut Vec<(NodeId, Envelope)>) {
        match self.transport.get() {
            Some(transport) if !batch.is_empty() => transport.send_all(batch.drain(..)),
            _ => batch.clear(),
        }
    }
}

/// Reports peer connections in the node's status.
pub struct PeerStatusSource(pub Transport);

impl PeerSource for PeerStatusSource {
    fn peers(&self) -> Vec<PeerStatus> {
        let views = self.0.peers().into_iter();
        let status = views.map(|peer| PeerStatus {
            node_id: peer.node.0,
            connected: peer.connected,
            address: peer.address,
            detail: peer.detail,
            silent_for: peer.silent_for.map(duration),
            ..PeerStatus::default()
        });
        status.collect()
    }
}

/// The receiver of messages from the transport.
pub struct EngineInbound {
    /// The engine.
    pub engine: Arc<Engine>,
    /// The connected peers.
    pub peers: Arc<ConnectedPeers>,
    /// The disk space level.
    pub disk: Arc<Disk>,
    /// The clock offsets of the peers.
    pub clocks: Arc<ClockOffsets>,
    /// The phase of this node.
    pub lifecycle: Arc<Lifecycle>,
    /// The newest map.
    pub map: MapCell,
    /// The last peer seen with a newer map.
    pub map_source: Arc<MapSourceHint>,
    /// The inbox of the gossip driver.
    pub gossip: mpsc::Sender<(NodeId, GossipMessage)>,
    /// Limits the snapshot rate of new replicas.
    pub copy_limiter: Arc<CopyRateLimiter>,
    /// Slows incoming snapshots if this node has no CPU time to spare, although their sender has.
    pub load_monitor: Arc<LoadMonitor>,
}

impl Inbound for EngineInbound {
    fn log_sequence(&self) -> u64 {
        self.engine.log_progress().durable_sequence()
    }

    fn rolled_back(&self, reason: &str) {
        error!(why = reason, "storage: older than before; the node stays up without taking part");
        self.lifecycle.exclude(reason.to_owned());
        self.lifecycle.enter(NodePhase::StorageFailed, reason);
    }

    fn deliver(&self, from: NodeId, _lane: LinkKind, mut messages: Vec<Envelope>) {
        // Its votes could give a majority to nodes that do not know yet that they are out.
        if self.lifecycle.is_out() {
            return;
        }
        // Sample the clock here, because queueing for an event loop would skew the offset.
        if let Some(clock) = offsets::reported(&messages) {
            self.clocks.record(from, clock, Clock.moment());
        }
        // Only a completed transfer may produce `InstallSnapshot`; otherwise there is no data to
        // install.
        messages.retain(|envelope| match &envelope.message {
            Message::InstallSnapshot { .. } => false,
            // Drop appends below a quarter of the disk reserve. The leader continues with the other
            // followers.
            Message::Append { entries, .. } if !entries.is_empty() => {
                self.disk.level() < DiskLevel::Critical
            }
            _ => true,
        });
        self.engine.deliver(messages);
    }

    fn deliver_gossip(&self, from: NodeId, message: GossipMessage) {
        // Gossip tolerates loss.
        let _ = self.gossip.try_send((from, message));
    }

    fn bulk_backpressure(&self) -> Option<BoxFuture<'static, ()>> {
        self.engine.wait_for_capacity()
    }

    fn bulk_dropped(&self, group: GroupId, to: ReplicaId) {
        self.engine.bulk_dropped(group, to);
    }

    fn peer_connected(&self, node: NodeId, hello: PeerHello) {
        info!(peer = node.0, build = hello.build, "peer: connected");
        if !self.lifecycle.is_member() && self.map.epoch() > 0 {
            self.map_source.fetch_now(&hello.peer_address, Some(hello.map_epoch));
        }
        self.peers.insert(node, hello);
    }

    fn peer_disconnected(&self, node: NodeId, reason: &str) {
        info!(peer = node.0, why = reason, "peer: disconnected");
        self.peers.remove(node);
    }

    fn peer_exited(&self, node: NodeId) {
        self.engine.peer_refused(node);
    }

    fn map_seen(&self, epoch: u64, address: &str) {
        if epoch > self.map.epoch() {
            self.map_source.set(address);
            self.map.observe_epoch(epoch);
        }
    }

    fn refused_by(&self, address: &str, epoch: Option<u64>) {
        self.map_source.fetch_now(address, epoch);
    }

    fn begin_snapshot(
        &self,
        from: NodeId,
        header: SnapshotHeader,
    ) -> Result<Box<dyn SnapshotSink>, String> {
        check_space(&self.disk)?;
        let group = header.group;
        let shard = self.engine.shards().get(group);
        let shard = shard.ok_or_else(|| format!("this node holds no replica of {group}"))?;
        if shard.replica.id != header.to.id {
            return Err(format!("expected replica {}, found {}", header.to.id, shard.replica.id));
        }
        info!(shard = group.0, peer = from.0, last = %header.meta.last, "snapshot: receiving");
        let installer = self.engine.begin_install(group, header.meta.clone());
        let waiting = Some(installer);
        shard.stats.received_bytes.store(0, Ordering::Relaxed);
        let (engine, copy_limiter) = (self.engine.clone(), self.copy_limiter.clone());
        Ok(Box::new(SnapshotReceiver {
            engine,
            disk: self.disk.clone(),
            copy_limiter,
            load_monitor: self.load_monitor.clone(),
            header,
            waiting,
            installer: None,
        }))
    }
}

/// A replica that drops appends soon needs a snapshot, which would fill the rest of the disk.
fn check_space(disk: &Disk) -> Result<(), String> {
    if disk.level() == DiskLevel::Critical {
        return Err("less than a quarter of the receiver's disk reserve is free".to_owned());
    }
    Ok(())
}

type WaitingInstaller = oneshot::Receiver<Result<Installer, InstallError>>;

/// Receives a snapshot into a new tree, which stays invisible until the Raft core accepts it.
struct SnapshotReceiver {
    engine: Arc<Engine>,
    disk: Arc<Disk>,
    copy_limiter: Arc<CopyRateLimiter>,
    load_monitor: Arc<LoadMonitor>,
    header: SnapshotHeader,
    waiting: Option<WaitingInstaller>,
    installer: Option<Installer>,
}

impl SnapshotReceiver {
    fn installer(&mut self) -> Result<&mut Installer, String> {
        if let Some(waiting) = self.waiting.take() {
            // This runs on the blocking pool. The apply thread responds promptly unless it has
            // stopped.
            let begun = waiting.blocking_recv().map_err(|_| "the node is stopping")?;
            self.installer = Some(begun.map_err(|error| error.to_string())?);
        }
        self.installer.as_mut().ok_or_else(|| "the install has already failed".to_owned())
    }
}

impl SnapshotSink for SnapshotReceiver {
    fn write(&mut self, chunk: Bytes, pace: CopyPace) -> Result<(), String> {
        check_space(&self.disk)?;
        let shard = self.engine.shards().get(self.header.group);
        let shard =
            shard.filter(|it| it.replica == self.header.to).ok_or("the replica was removed")?;
        shard.stats.received_bytes.fetch_add(chunk.len() as u64, Ordering::Relaxed);
        // Limit only a learner's first snapshot. A lagging voter is needed urgently, and a learner
        // that needs a second snapshot would fall behind again at the same rate.
        let written = if shard.leadership().is_non_voter && shard.reader.applied().0 == 0 {
            let copy_limiter = self.copy_limiter.clone();
            let pace = self.load_monitor.load(self.engine.shards()).receiving_pace(pace);
            let pause = |bytes| copy_limiter.delay_after(bytes, pace, Instant::now());
            self.installer()?.write_paced(&chunk, pause)
        } else {
            self.installer()?.write(&chunk)
        };
        written.map_err(|error| {
            if error.is_fatal() {
                quorate_process::exit_on_storage_error(&error);
            }
            self.installer = None;
            error.to_string()
        })
    }

    fn finish(mut self: Box<Self>) -> Result<(), String> {
        self.installer()?;
        let SnapshotHeader { group, from, to, term, session, meta } = self.header.clone();
        if let Some(installer) = self.installer.take() {
            self.engine.staged().put(group, session, installer);
        }
        let message = Message::InstallSnapshot { session, meta };
        self.engine.snapshot_received(Envelope { group, from, to, term, message });
        Ok(())
    }

    fn abort(mut self: Box<Self>, reason: &str) {
        debug!(shard = self.header.group.0, why = reason, "snapshot: aborted");
        self.installer = None;
    }
}

#[cfg(test)]
mod tests {
    use quorate_multiraft::testing::{GROUP, Node, replica, wait};
    use quorate_raft::{
        HardState, Index, LogId, Replica, ReplicationSession, SnapshotMeta, Term, Timing,
    };
    use quorate_storage::{RecoveredGroup, Space};

    use super::*;
    use crate::background::gauges;
    use crate::metrics::Metrics;

    fn incoming(node: &Node) -> EngineInbound {
        EngineInbound {
            map: MapCell::default(),
            map_source: Arc::default(),
            gossip: mpsc::channel(1).0,
            copy_limiter: Arc::new(CopyRateLimiter::new(1 << 20, 1 << 20, 1 << 20)),
            load_monitor: Arc::default(),
            engine: node.engine.clone(),
            peers: Arc::default(),
            disk: Arc::default(),
            clocks: Arc::default(),
            lifecycle: Arc::default(),
        }
    }

    #[test]
    fn a_snapshot_that_the_core_rejects_makes_room_for_the_next() {
        let node = Node::start();
        let hard_state = HardState { term: Term(5), ..HardState::default() };
        let recovered = RecoveredGroup { hard_state, ..RecoveredGroup::default() };
        let shard = node.add(GROUP, 3, Some(recovered), false);
        let incoming = incoming(&node);
        let membership = shard.reader.header().membership.clone();
        // A newer term has begun, so its leader does not lead any more.
        let term = Term(4);
        let header = |counter| SnapshotHeader {
            group: GROUP,
            from: replica(2),
            to: replica(1),
            term,
            session: ReplicationSession { term, counter },
            meta: SnapshotMeta {
                last: LogId { term, index: Index(9) },
                stamp: 1,
                membership: membership.clone(),
            },
        };
        let receive = |counter| incoming.begin_snapshot(NodeId(2), header(counter))?.finish();
        assert_eq!(receive(1), Ok(()));
        wait("the next one may come", || receive(2).is_ok());
        node.engine.stop();
    }

    #[test]
    fn a_full_disk_takes_no_snapshot() {
        let node = Node::start();
        let membership = node.add(GROUP, 3, None, false).reader.header().membership.clone();
        let (incoming, term) = (incoming(&node), Term(1));
        let header = SnapshotHeader {
            group: GROUP,
            from: replica(2),
            to: replica(1),
            term,
            session: ReplicationSession { term, counter: 1 },
            meta: SnapshotMeta { last: LogId { term, index: Index(9) }, stamp: 1, membership },
        };
        let mut running = incoming.begin_snapshot(NodeId(2), header.clone()).unwrap();
        incoming.disk.update(Space { total: 1 << 30, free: 1 << 20 }, 0);
        assert!(running.write(Bytes::new(), CopyPace::Full).unwrap_err().contains("disk reserve"));
        assert!(incoming.begin_snapshot(NodeId(2), header).is_err());
        node.engine.stop();
    }

    #[test]
    fn a_heartbeat_reports_the_clock_offset_of_its_sender() {
        let node = Node::start();
        let incoming = incoming(&node);
        let metrics = Metrics::new();
        let offset_of = |peer: u64| -> Option<f64> {
            gauges::clock_offsets(&metrics, &incoming.clocks);
            let name = format!("quorate_clock_offset_seconds{{peer=\"{peer}\"}} ");
            let text = metrics.encode().unwrap();
            text.lines().find_map(|line| line.strip_prefix(&name)?.parse().ok())
        };
        let deliver = |from: u64, clock: u64| {
            let replica = |node| Replica { id: ReplicaId(node), node: NodeId(node) };
            let timing = Timing { clock, ..Timing::default() };
            let (session, commit) = (ReplicationSession::default(), Index(0));
            let message = Message::Heartbeat { session, commit, timing };
            let (from, to, term) = (replica(from), replica(1), Term(1));
            let envelope = Envelope { group: GroupId(1), from, to, term, message };
            incoming.deliver(from.node, LinkKind::Control, vec![envelope]);
        };
        metrics.peer(2).connected.set(1);
        assert_eq!(offset_of(2), None, "a connection does not report the clock");
        deliver(2, Clock.unix_millis() + 3_600_000);
        deliver(3, Clock.unix_millis() - 60_000);
        let (ahead, behind) = (offset_of(2).unwrap(), offset_of(3).unwrap());
        // Too small by the latency, which here is at most the delay on a busy machine.
        assert!(3_590.0 < ahead && ahead <= 3_600.002, "{ahead}");
        assert!(-70.0 < behind && behind <= -59.998, "{behind}");
        assert_eq!(offset_of(1), None);
        incoming.engine.stop();
    }
}
