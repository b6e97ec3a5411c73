//! Bootstrap, membership, placement and resharding.

mod address_change;
mod automatic;
mod bootstrap;
pub(crate) mod clocks;
mod copy_rates;
mod discovery;
mod dns;
mod forwarding;
mod gossip;
mod labs;
pub mod leader_eviction;
mod leader_transfer;
mod maintenance;
mod many_nodes;
pub(crate) mod membership;
mod placement;
mod resharding;
mod settings;
mod slow_links;
mod slow_nodes;
mod snapshots;
