//! The part of `nodes` that comes from gossip. It also covers nodes that kvctl cannot reach.

use std::cmp::Reverse;

use serde_json::Value;

use crate::output::json::Object;
use crate::output::table::{Align, Column};
use crate::output::view::{ClusterView, NodeView, node_names};
use crate::output::wire::{GetStatusResponse, MemberState, MemberStatus, SlowCause};

pub(super) const COLUMNS: [Column; 3] =
    [Column("GOSSIP", Align::Left), Column("LOAD", Align::Right), Column("EPOCH", Align::Right)];

/// The members according to one node.
pub(super) struct Gossip<'a>(&'a [MemberStatus]);

impl<'a> Gossip<'a> {
    /// Takes the view with the most live nodes, which in a partition is that of the larger side.
    pub fn of(view: &'a ClusterView) -> Self {
        let alive = |status: &GetStatusResponse| Gossip(&status.members).alive().count();
        let statuses = view.nodes.iter().filter_map(|node| node.status.as_ref().ok());
        let best = statuses.max_by_key(|status| (alive(status), Reverse(status.node_id)));
        Self(best.map_or(&[], |status| &status.members))
    }

    pub fn cells(&self, node: &NodeView) -> [String; 3] {
        let member = self.member(node);
        let alive = member.filter(|it| it.state() == MemberState::Alive);
        let cells = [
            member.and_then(state).map(str::to_owned),
            alive.map(|it| format!("{}%", it.load)),
            alive.map(|it| it.map_epoch.to_string()),
        ];
        cells.map(|cell| cell.unwrap_or_else(|| "-".into()))
    }

    pub fn json(&self, node: &NodeView) -> Option<Value> {
        let member = self.member(node)?;
        let object = Object::new()
            .with("state", state(member)?)
            .with("load_percent", member.load)
            .with("map_epoch", member.map_epoch)
            .with("free_bytes", member.free_bytes)
            .with("cannot_reach_node_ids", member.cannot_reach.clone())
            .with("slow_disk", member.slow_sync.is_some())
            .with("slow_cause", slow_cause(member))
            .with("avoided_by_leaders", member.avoided_by_leaders);
        Some(object.into())
    }

    /// Returns a sentence for each live node that other live nodes cannot reach.
    pub fn broken_links(&self) -> impl Iterator<Item = String> {
        self.alive().filter_map(|&MemberStatus { node_id, .. }| {
            let cut_off = self.alive().filter(|other| other.cannot_reach.contains(&node_id));
            let others: Vec<u64> = cut_off.map(|other| other.node_id).collect();
            let names = (!others.is_empty()).then(|| node_names(&others))?;
            Some(format!("n{node_id} is alive, but {names} cannot reach it"))
        })
    }

    fn alive(&self) -> impl Iterator<Item = &MemberStatus> {
        self.0.iter().filter(|member| member.state() == MemberState::Alive)
    }

    fn member(&self, node: &NodeView) -> Option<&MemberStatus> {
        self.0.iter().find(|member| Some(member.node_id) == node.id)
    }
}

fn slow_cause(member: &MemberStatus) -> Option<&'static str> {
    match member.slow_cause() {
        SlowCause::Unspecified => None,
        SlowCause::Syncs => Some("syncs"),
        SlowCause::Backlog => Some("backlog"),
        SlowCause::Stalls => Some("stalls"),
        SlowCause::Messages => Some("messages"),
    }
}

fn state(member: &MemberStatus) -> Option<&'static str> {
    match member.state() {
        MemberState::Unspecified => None,
        MemberState::Alive => Some("alive"),
        MemberState::Suspect => Some("suspect"),
        MemberState::Down => Some("down"),
        MemberState::Left => Some("left"),
    }
}
