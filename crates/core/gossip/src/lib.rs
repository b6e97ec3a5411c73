//! The SWIM failure detector, which also spreads each node's load, free space and map epoch.
//!
//! A [`Detector`] does no I/O and reads no clock. Its driver supplies the members with
//! [`Detector::set_map`], calls [`Detector::tick`] and [`Detector::receive`], and sends what
//! [`Detector::take_messages`] returns. Messages may be lost, delayed or reordered.
//!
//! The resulting [records](Detector::records) are hints, and never decide membership or ownership.
//! A [`DelayMeter`] summarizes a node's late work for its record, and a [`FaultTracker`] finds
//! faulty links and slow nodes in all records.
//! `docs/internals/gossip.md` describes the protocol and its simulator.

mod detector;
mod faults;
mod table;
#[cfg(test)]
mod tests;

pub use detector::{Detector, TICKS_PER_PROBE};
pub use faults::{
    DelayMeter, Fault, FaultTracker, Faults, LinkSample, SAMPLE_INTERVAL, SLOW_SYNC_MS, Sample,
    Slowness,
};
