//! Metrics of gossip membership.

use quorate_metrics::metrics;

metrics! {
    /// What this node's failure detector sees and sends.
    pub struct GossipMetrics {
        /// Nodes that are alive according to gossip, including this one.
        gossip_members_alive: gauge,
        /// Nodes that are down or have shut down, according to gossip.
        gossip_members_down: gauge,
        /// Live nodes that this node reaches only through others; at most 8.
        gossip_members_unreachable: gauge,
        /// Times that a node became suspect in this node's view.
        gossip_suspicions: counter,
        /// Bytes of gossip messages sent, without framing.
        gossip_sent_bytes: counter,
        /// 1 if this node's disk syncs much more slowly than most others, otherwise 0.
        disk_slow: gauge,
        /// 1 while leaders avoid this node because it is or recently was slow, otherwise 0.
        node_slow: gauge,
        /// Leadership transfers that this node started because it is slow or has a faulty link.
        leader_evictions: counter,
    }
}
