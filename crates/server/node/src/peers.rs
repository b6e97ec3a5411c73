//! Connects the Raft engine to the transport: messages, snapshots and clock offsets.

mod bridge;
mod clock_watch;
mod config;
mod snapshot_sender;

pub(crate) use bridge::{EngineInbound, EngineOutbox, PeerStatusSource};
pub(crate) use clock_watch::{ClockEvent, ClockWatch};
pub(crate) use config::{initial_targets, transport_config};
pub(crate) use snapshot_sender::send_snapshots;
