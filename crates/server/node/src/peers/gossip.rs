//! Drives the failure detector, and publishes its view as the node's member hints.

mod delays;
mod faults;
mod shortage;

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message;
use quorate_controller::{ConnectedPeers, MapSourceHint, peer_targets};
use quorate_datadir::Identity;
use quorate_gossip::{Detector, FaultTracker, Faults, SAMPLE_INTERVAL, TICKS_PER_PROBE};
use quorate_proto::raft::v1::{GossipKind, GossipMessage, GossipRecord};
use quorate_proto::v1::MemberState;
use quorate_proto::version::GOSSIP_LEVEL;
use quorate_raft::NodeId;
use quorate_router::node_context::NodeContext;
use quorate_state_machine::Map;
use quorate_transport::Transport;
use quorate_util::platform::process_cpu_seconds;
use tokio::sync::mpsc;
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tracing::info;

use self::delays::DelaySampler;
use self::shortage::ShortageMeter;
use crate::metrics::Metrics;

/// The limit on received messages that wait for the driver. More are dropped.
pub(crate) const GOSSIP_QUEUE_MAX: usize = 1024;
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// The probe intervals from a broken connection to the verdict, with up to ten nodes.
const INTERVALS_TO_DOWN: u32 = 8;
/// How often CPU use and free space are measured.
const USAGE_INTERVAL: Duration = Duration::from_secs(10);

/// The number and the start of the last ping of each node.
type Pings = BTreeMap<u64, (u64, Instant)>;

/// The task that gossips.
pub(crate) struct GossipDriver {
    pub node_ctx: Arc<NodeContext>,
    pub identity: Arc<Identity>,
    pub transport: Transport,
    pub peers: Arc<ConnectedPeers>,
    pub map_source: Arc<MapSourceHint>,
    pub metrics: Arc<Metrics>,
    /// How long reads wait for a slow disk.
    pub read_delay: Arc<Mutex<Duration>>,
}

impl GossipDriver {
    /// Runs until the node exits.
    pub async fn run(self, mut inbox: mpsc::Receiver<(NodeId, GossipMessage)>) {
        let node_ctx = &self.node_ctx;
        let (mut maps, mut connections) = (node_ctx.map.watch(), self.peers.watch());
        // An older node would not respond, and be called down.
        let all_gossip = |map: &Map| map.cluster_version() >= GOSSIP_LEVEL;
        if maps.wait_for(|map| map.as_deref().is_some_and(all_gossip)).await.is_err() {
            return;
        }
        let (incarnation, boots) = (self.identity.incarnation().0, self.identity.boot_counter());
        let mut detector =
            Detector::new(node_ctx.node.0, incarnation as u64, boots, rand::random());
        self.apply_map(&mut detector);
        let period = || probe_interval(node_ctx.tunables().repair_after) / TICKS_PER_PROBE as u32;
        let mut ticks = interval(period());
        let (mut measurements, mut cpu) = (interval(USAGE_INTERVAL), CpuMeter::default());
        let (mut published, mut has_left, mut pings) = (0, false, Pings::new());
        let mut published_at = Instant::now();
        let mut shortage = ShortageMeter::new(Instant::now());
        let mut tracker = FaultTracker::default();
        let (mut samples, mut delays) =
            (interval(SAMPLE_INTERVAL), DelaySampler::new(self.read_delay.clone()));
        loop {
            tokio::select! {
                Some((from, message)) = inbox.recv() => {
                    self.record_round_trip(&mut pings, from, &message);
                    detector.receive(from.0, message);
                }
                Ok(()) = maps.changed() => {
                    self.apply_map(&mut detector);
                    if ticks.period() != period() {
                        ticks = interval(period());
                    }
                }
                Ok(()) = connections.changed() => {
                    self.apply_connections(&mut detector);
                    let known = Faults::clone(&node_ctx.members.faults());
                    faults::publish(node_ctx, &self.metrics, &detector, known);
                }
                due = ticks.tick() => {
                    if due.elapsed() >= ticks.period() * TICKS_PER_PROBE as u32 {
                        detector.degrade();
                    }
                    detector.set_disk_shortage(shortage.measure(node_ctx));
                    let sync = node_ctx.engine.log_progress().syncs.sample();
                    detector.set_sync_ms(sync.as_millis() as u32);
                    // A link that falls silent sends no notification.
                    self.apply_connections(&mut detector);
                    detector.tick();
                    // The limit keeps a pause of this process from confirming a fault.
                    let elapsed = ticks.period() + due.elapsed().min(ticks.period());
                    let found = tracker.observe(detector.records(), elapsed);
                    faults::publish(node_ctx, &self.metrics, &detector, found);
                }
                due = samples.tick() => {
                    let found = delays.sample(node_ctx, &self.transport, &detector, due);
                    detector.set_delays(found);
                }
                _ = measurements.tick() => {
                    let free_bytes = node_ctx.disk.space().map_or(0, |space| space.free);
                    detector.set_usage(cpu.measure().unwrap_or(0), free_bytes);
                }
                () = node_ctx.lifecycle.wait_until_rejecting(), if !has_left => {
                    has_left = true;
                    detector.leave();
                }
            }
            self.send(&mut detector, &mut pings);
            // Publishing copies every record, so do it once for a backlog of messages.
            let is_due = inbox.is_empty() || published_at.elapsed() >= ticks.period();
            if is_due && published != detector.changes() {
                published_at = Instant::now();
                published = detector.changes();
                self.publish(&detector);
            }
        }
    }

    fn apply_map(&self, detector: &mut Detector) {
        let Some(map) = self.node_ctx.map.get() else { return };
        let mut targets = peer_targets(map.proto());
        targets.retain(|node, _| map.node(*node).is_some_and(|node| !node.is_gone()));
        let members = targets.iter().map(|(node, it)| (node.0, it.incarnation.0 as u64));
        detector.set_map(map.epoch(), &members.collect());
        self.apply_connections(detector);
    }

    fn apply_connections(&self, detector: &mut Detector) {
        let mut nodes: Vec<u64> = detector.records().map(|record| record.node_id).collect();
        nodes.retain(|node| *node != self.node_ctx.node.0);
        for node in nodes {
            detector.set_connected(node, self.transport.is_responding(NodeId(node)));
        }
    }

    fn record_round_trip(&self, pings: &mut Pings, from: NodeId, message: &GossipMessage) {
        if message.kind() == GossipKind::Ack
            && let Some(&(probe, sent)) = pings.get(&from.0)
            && probe == message.probe
        {
            pings.remove(&from.0);
            self.node_ctx.members.record_round_trip(from, sent.elapsed());
            self.node_ctx.admission.set_distance(self.node_ctx.members.distance());
            self.metrics.etcd_series.observe_round_trip(from.0, sent.elapsed());
        }
    }

    fn send(&self, detector: &mut Detector, pings: &mut Pings) {
        for (to, message) in detector.take_messages() {
            // A slow probe is sent twice, and the first response is to the first ping.
            if message.kind() == GossipKind::Ping
                && pings.get(&to).is_none_or(|it| it.0 != message.probe)
            {
                pings.insert(to, (message.probe, Instant::now()));
            }
            let bytes = message.encoded_len() as u64;
            if self.transport.send_gossip(NodeId(to), message) {
                self.metrics.gossip.gossip_sent_bytes.inc_by(bytes);
            }
        }
    }

    fn publish(&self, detector: &Detector) {
        let (node_ctx, metrics) = (&self.node_ctx, &self.metrics.gossip);
        let (mut alive, mut down) = (0, 0);
        for record in detector.records() {
            alive += i64::from(record.state() == MemberState::Alive);
            down += i64::from(matches!(record.state(), MemberState::Down | MemberState::Left));
            if record.node_id == node_ctx.node.0 {
                metrics.gossip_members_unreachable.set(record.cannot_reach.len() as i64);
            } else {
                self.report_change(record);
            }
        }
        metrics.gossip_members_alive.set(alive);
        metrics.gossip_members_down.set(down);
        node_ctx.members.publish(detector.records());
        let epoch = node_ctx.map.epoch();
        if detector.records().any(|record| record.map_epoch > epoch) {
            self.map_source.notify_gossiped();
        }
    }

    /// Logs or counts a state that differs from the published one.
    fn report_change(&self, record: &GossipRecord) {
        let (hints, peer) = (&self.node_ctx.members, record.node_id);
        match record.state() {
            state if hints.state(NodeId(peer)) == Some(state) => {}
            MemberState::Suspect => drop(self.metrics.gossip.gossip_suspicions.inc()),
            MemberState::Down => info!(peer, "gossip: down"),
            MemberState::Left => info!(peer, "gossip: left"),
            MemberState::Alive if hints.is_down(NodeId(peer)) => info!(peer, "gossip: alive again"),
            MemberState::Alive | MemberState::Unspecified => {}
        }
    }
}

/// Shortens the interval if the verdict would otherwise take longer than `--repair-after`.
fn probe_interval(repair_after: Duration) -> Duration {
    if repair_after.is_zero() {
        return PROBE_INTERVAL;
    }
    (repair_after / INTERVALS_TO_DOWN).clamp(PROBE_INTERVAL_MIN, PROBE_INTERVAL)
}

/// Returns a timer that does not catch up after a pause, which would expire every probe at once.
fn interval(period: Duration) -> Interval {
    let mut interval = tokio::time::interval(period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}

/// The time and the process's CPU seconds at the last measurement.
#[derive(Default)]
struct CpuMeter(Option<(Instant, f64)>);

impl CpuMeter {
    /// Returns the CPU use since the last call, in percent of the available cores.
    fn measure(&mut self) -> Option<u32> {
        let used = process_cpu_seconds()?;
        let (since, before) = self.0.replace((Instant::now(), used))?;
        let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let share = (used - before) / since.elapsed().as_secs_f64() / cores as f64;
        Some(((share * 100.0).round() as u32).min(100))
    }
}
