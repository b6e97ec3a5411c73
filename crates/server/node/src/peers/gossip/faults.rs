//! Publishes, logs and exports the faulty links and slow nodes that gossip shows.

use quorate_gossip::{Detector, Fault, Faults};
use quorate_proto::v1::SlowCause;
use quorate_router::node_context::NodeContext;
use tracing::{info, warn};

use crate::metrics::Metrics;

/// Publishes `faults` with the detector's unreachable peers, if anything has changed.
pub(super) fn publish(
    node_ctx: &NodeContext,
    metrics: &Metrics,
    detector: &Detector,
    mut faults: Faults,
) {
    faults.unreachable = detector.unreachable();
    let (before, node) = (node_ctx.members.faults(), node_ctx.node.0);
    if *before == faults {
        return;
    }
    let cause = faults.slow.get(&node).map(|it| it.cause).unwrap_or_default();
    for fault in faults.active.symmetric_difference(&before.active).filter(|it| it.affects(node)) {
        let has_begun = faults.active.contains(fault);
        if has_begun {
            node_ctx.pinned_leaders.clear();
        }
        match *fault {
            Fault::SlowNode(_) if has_begun => {
                let cause = cause.as_str_name().trim_start_matches("SLOW_CAUSE_").to_lowercase();
                warn!(cause, "node: much slower than the others");
            }
            Fault::SlowNode(_) => info!("node: no longer slower than the others"),
            Fault::Link(low, high) => {
                let peer = if low == node { high } else { low };
                if has_begun {
                    warn!(peer, "link: cut or slow, although other nodes reach the peer");
                } else {
                    info!(peer, "link: restored, or the peer is down");
                }
            }
        }
    }
    metrics.gossip.disk_slow.set((cause == SlowCause::Syncs).into());
    metrics.gossip.node_slow.set(faults.was_slow(node).into());
    node_ctx.members.publish_faults(faults);
}
