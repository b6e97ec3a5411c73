//! Measures how late this node's work and links are, and probes the links that are idle.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_gossip::{DelayMeter, Detector, Sample};
use quorate_proto::raft::v1::Delays;
use quorate_proto::v1::MemberState;
use quorate_raft::NodeId;
use quorate_router::node_context::NodeContext;
use quorate_transport::Transport;
use quorate_util::platform::process_cpu_seconds;
use tokio::time::Instant;
use tracing::debug;

/// The interval between probes while nothing is late.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Takes the samples of one node.
pub(super) struct DelaySampler {
    meter: DelayMeter,
    reads: Arc<Mutex<Duration>>,
    probed_at: Instant,
}

impl DelaySampler {
    pub fn new(reads: Arc<Mutex<Duration>>) -> Self {
        Self { meter: DelayMeter::default(), reads, probed_at: Instant::now() }
    }

    /// Takes the sample that was `due`, and returns the summary for this node's record.
    pub fn sample(
        &mut self,
        node_ctx: &NodeContext,
        transport: &Transport,
        detector: &Detector,
        due: Instant,
    ) -> Option<Delays> {
        let lateness = due.elapsed();
        let running = || {
            let has_stopped = |state| matches!(state, MemberState::Down | MemberState::Left);
            detector.records().filter(move |it| !has_stopped(it.state()))
        };
        let reports = || running().filter_map(|it| it.delays.as_ref());
        let peers = || running().map(|it| NodeId(it.node_id)).filter(|it| *it != node_ctx.node);
        let cpu = reports().any(|it| it.stalls > 0).then(process_cpu_seconds).flatten();
        let sample = Sample {
            lateness,
            cpu: cpu.map(Duration::from_secs_f64),
            backlog: node_ctx.engine.sample_apply_delay().max(*self.reads.lock()),
            links: peers().map(|peer| (peer.0, transport.sample_link(peer))).collect(),
        };
        // A late link must be compared with the others, and a recovered one must prove itself.
        let is_comparing = sample.links.values().any(|link| link.is_late)
            || reports().any(|it| !it.late_links.is_empty())
            || !node_ctx.members.faults().recent.is_empty();
        if is_comparing || self.probed_at.elapsed() >= PROBE_INTERVAL {
            self.probed_at = Instant::now();
            peers().for_each(|peer| transport.probe_link(peer));
        }
        let delays = self.meter.observe(&sample);
        if detector.records().any(|it| it.node_id == node_ctx.node.0 && it.delays != delays) {
            let Delays { backlog_ms, late_links, stalls, millicores, .. } =
                delays.clone().unwrap_or_default();
            let links = late_links.iter().map(|(peer, count)| format!("n{peer}:{count}"));
            let late_links = Vec::from_iter(links).join(" ");
            debug!(backlog_ms, stalls, millicores, late_links, "gossip: delays changed");
        }
        delays
    }
}
