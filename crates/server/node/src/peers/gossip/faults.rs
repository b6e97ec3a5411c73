//! Publishes, logs and exports the cut links and slow disks that gossip shows.

use quorate_gossip::{Detector, Fault, Faults};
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
    for fault in faults.active.symmetric_difference(&before.active).filter(|it| it.affects(node)) {
        let has_begun = faults.active.contains(fault);
        if has_begun {
            node_ctx.pinned_leaders.clear();
        }
        match *fault {
            Fault::SlowDisk(_) if has_begun => warn!("disk: slower than those of other nodes"),
            Fault::SlowDisk(_) => info!("disk: no longer slower than those of other nodes"),
            Fault::CutLink(low, high) => {
                let peer = if low == node { high } else { low };
                if has_begun {
                    warn!(peer, "link: cut, although other nodes reach the peer");
                } else {
                    info!(peer, "link: restored, or the peer is down");
                }
            }
        }
    }
    metrics.gossip.disk_slow.set(faults.active.contains(&Fault::SlowDisk(node)).into());
    node_ctx.members.publish_faults(faults);
}
