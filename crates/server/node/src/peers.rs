//! Connects the node to the transport: Raft messages, snapshots, gossip and clock offsets.

mod bridge;
mod clock_watch;
mod config;
mod gossip;
mod membership;
mod snapshot_sender;

pub(crate) use bridge::{EngineInbound, EngineOutbox, PeerStatusSource};
pub(crate) use clock_watch::{ClockEvent, ClockWatch};
pub(crate) use config::{initial_targets, transport_config};
pub(crate) use gossip::{GOSSIP_QUEUE_MAX, GossipDriver};
pub(crate) use membership::MembershipWatch;
pub(crate) use snapshot_sender::send_snapshots;
