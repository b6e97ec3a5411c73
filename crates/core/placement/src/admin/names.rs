//! Nodes with names: the ids that they get, and the size of the cluster.
//!
//! A removed name returns only through a vacant entry, so no desired size is stored.

use quorate_proto::node_name;
use quorate_proto::v1::{ClusterMap, Failure, MapNode, MapNodeState, ResizeRequest};
use quorate_proto::version::NAME_LEVEL;

use super::{AdminResult, admit, bad_request, decommission, node, refused, remove};
use crate::reports::{NodeReports, holds_replicas};

/// Formats a node as `n4` or `n4 (db-3)`.
pub(super) fn describe(MapNode { id, name, .. }: &MapNode) -> String {
    if name.is_empty() { format!("n{id}") } else { format!("n{id} ({name})") }
}

fn next_id(map: &ClusterMap) -> u64 {
    let above = map.nodes.last().map_or(1, |node| node.id + 1);
    (above..=u32::MAX.into()).chain(1..).find(|id| map.node(*id).is_none()).unwrap_or(above)
}

/// Returns the id under which a named node joins.
///
/// # Errors
/// Its name is invalid, was removed, or belongs to another data directory.
pub fn id_for(map: &ClusterMap, applicant: &MapNode) -> Result<u64, String> {
    let name = &applicant.name;
    node_name::check(name)?;
    match map.node_named(name) {
        Some(known) if known.is_removed() => Err(format!(
            "{} was removed; it returns after `kvctl node admit {name}`, or `kvctl cluster \
             resize` with a higher number",
            describe(known)
        )),
        Some(known) if known.is_gone() || known.incarnation == applicant.incarnation => {
            Ok(known.id)
        }
        Some(known) => Err(format!(
            "{} is a member with another data directory. If that is lost, run `kvctl node replace \
             {name}` or restart this node with --auto-replace; an additional node needs another \
             --name",
            describe(known)
        )),
        None => {
            // Such an entry remains when a node is replaced before it has announced a name.
            let is_free = |it: &&MapNode| it.state() == MapNodeState::Vacant && it.name.is_empty();
            Ok(map.nodes.iter().find(is_free).map_or_else(|| next_id(map), |it| it.id))
        }
    }
}

/// Gives a member the name that it announces, unless another one has it.
pub fn rename(map: &mut ClusterMap, id: u64, name: &str) {
    if map.cluster_version >= NAME_LEVEL
        && node_name::check(name).is_ok()
        && map.node_named(name).is_none_or(MapNode::is_removed)
        && let Ok(node) = node(map, id)
    {
        let old = std::mem::replace(&mut node.name, name.to_owned());
        if !old.is_empty() {
            map.note(format!("n{id} is renamed from {old} to {name}"));
        }
    }
}

fn check_name(field: &str, name: &str) -> Result<(), Failure> {
    node_name::check(name).or_else(|rule| bad_request(field, rule.to_owned()))
}

pub(super) fn admit_named(map: &mut ClusterMap, name: &str) -> AdminResult {
    check_name("name", name)?;
    if let Some(known) = map.node_named(name).filter(|node| !node.is_removed()) {
        return admit(map, known.id);
    }
    let id = next_id(map);
    admit(map, id)?;
    name.clone_into(&mut node(map, id)?.name);
    Ok(format!("{name} may join as n{id}"))
}

/// Orders nodes by their claim to stay. `db-9` precedes `db-10`, as in a StatefulSet.
fn rank(node: &MapNode) -> impl Ord {
    let stem = node.name.trim_end_matches(|c: char| c.is_ascii_digit());
    let is_leaving = node.state() == MapNodeState::Leaving;
    (node.is_removed(), node.is_gone(), is_leaving, stem, node.name.len(), &node.name, node.id)
}

/// Refuses to keep an absent node at the cost of a working one. Choosing by health instead would
/// remove another node than the one that an orchestrator stops next.
fn check_kept_respond(
    map: &ClusterMap,
    reports: &NodeReports,
    kept: &[MapNode],
    others: &[MapNode],
) -> Result<(), Failure> {
    let responds = |node: &MapNode| reports.by_node.contains_key(&node.id);
    let is_absent = |node: &&MapNode| match node.is_gone() {
        true => holds_replicas(map, node.id),
        false => !responds(node),
    };
    let working = others.iter().find(|node| node.is_member() && responds(node));
    let Some((working, absent)) = working.zip(kept.iter().find(is_absent)) else { return Ok(()) };
    let only = if working.name.is_empty() { "" } else { ", or name the nodes that stay in --only" };
    let (working, id, absent) = (describe(working), absent.id, describe(absent));
    refused(format!(
        "{working} would leave while {absent} stays and is unreachable; first start or replace \
         n{id}, or run `kvctl node remove {id}`{only}"
    ))
}

pub(super) fn resize(
    map: &mut ClusterMap,
    reports: &NodeReports,
    ResizeRequest { nodes: wanted, only, .. }: &ResizeRequest,
) -> AdminResult {
    if *wanted == 0 {
        return bad_request("nodes", "a cluster has at least 1 node".to_owned());
    }
    only.iter().try_for_each(|name| check_name("only", name))?;
    let mut others = map.nodes.clone();
    others.retain(|node| !node.is_removed() || map.node_named(&node.name) == Some(node));
    others.sort_by(|a, b| rank(a).cmp(&rank(b)));
    let may_stay = |node: &mut MapNode| only.is_empty() || only.contains(&node.name);
    let kept: Vec<MapNode> = others.extract_if(.., may_stay).take(*wanted as usize).collect();

    // A mistyped name must not remove the node that was meant.
    if let Some(unknown) = only.iter().find(|name| map.node_named(name).is_none())
        && let Some(member) = others.iter().find(|node| !node.is_gone())
    {
        let member = describe(member);
        return refused(format!("{member} would leave, but {unknown} has never joined (--only)"));
    }

    check_kept_respond(map, reports, &kept, &others)?;

    let mut effects = Vec::new();
    for node in &kept {
        match node.state() {
            MapNodeState::Removed => effects.push(admit_named(map, &node.name)?),
            MapNodeState::Leaving => effects.push(admit(map, node.id)?),
            MapNodeState::Unspecified | MapNodeState::Vacant => {}
        }
    }
    for node in others.iter().filter(|node| !node.is_removed()) {
        match node.is_gone() {
            true => remove(map, reports, node.id, false)?,
            false => decommission(map, reports, node.id)?,
        };
        effects.push(format!("{} is leaving", describe(node)));
    }
    if effects.is_empty() || kept.len() < *wanted as usize {
        effects.push(format!("the cluster knows {} of {wanted} nodes", kept.len()));
    }
    Ok(effects.join("; "))
}
