//! The Raft core through its public interface: the rules of the paper, golden scripts, properties,
//! and a simulator.

mod disk;
mod durable;
mod invariants;
mod labs;
mod leader;
mod mangled;
mod model;
mod paper;
mod props;
mod quiescence;
mod receiver;
mod scripted;
mod scripts;
mod sim;
mod sparse_heartbeats;
mod steps;
mod support;
