//! The states of a network link.

use std::time::Duration;

/// The source id of client links. No node has this id.
pub const CLIENTS: u64 = 0;

/// The largest packet that passes [`Link::SmallPackets`].
pub(crate) const PACKET_BYTES_MAX: usize = 1_400;

/// The state of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Link {
    /// Forwards traffic immediately.
    #[default]
    Open,
    /// Adds latency and limits bandwidth.
    Slow {
        /// The minimum delay per chunk.
        delay: Duration,
        /// The maximum additional random delay.
        jitter: Duration,
        /// The bandwidth.
        bytes_per_second: u64,
    },
    /// Drops some packets, which TCP retransmits.
    Lossy {
        /// The loss rate.
        percent: u8,
    },
    /// Drops the packets above `PACKET_BYTES_MAX`, like a path with a wrong MTU. A proxy cannot
    /// see packets, so it blocks a connection at the first larger read.
    SmallPackets,
    /// Passes no traffic but leaves connections open, like a network that drops all packets.
    Blackhole,
    /// Resets existing and new connections.
    Cut,
}
