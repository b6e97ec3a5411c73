//! The section of `status` that says which failures the cluster survives.

use std::collections::BTreeSet;

use quorate_placement::Tolerance;
use serde_json::{Value, json};

use crate::output::view::{ClusterView, group_names};

/// Returns the section as text, starting with a blank line.
pub fn lines(view: &ClusterView) -> Vec<String> {
    let Some((tolerance, blockers)) = view.tolerance() else { return Vec::new() };
    let mut facts = if !tolerance.without_quorum.is_empty() {
        vec![format!("none: no quorum is left in {}", group_names(&tolerance.without_quorum))]
    } else if tolerance.node_failures == 0 && tolerance.critical_nodes.is_empty() {
        vec![format!("none: no leader serves {}", group_names(&view.unavailable_groups()))]
    } else {
        [vec![node_failures(&tolerance)], zone_failures(&tolerance)].concat()
    };
    facts.extend(blockers.iter().map(|blocker| format!("cause: {blocker}")));
    let heading = [String::new(), "Fault tolerance:".to_owned()];
    heading.into_iter().chain(facts.iter().map(|fact| format!("  {fact}"))).collect()
}

fn node_failures(tolerance: &Tolerance) -> String {
    match tolerance.node_failures {
        0 => {
            let critical = &tolerance.critical_nodes;
            let nodes: Vec<String> = critical.keys().map(|id| format!("n{id}")).collect();
            let groups: BTreeSet<u64> = critical.values().flatten().copied().collect();
            let (nodes, groups) = (nodes.join(" or "), group_names(&groups));
            format!("does not survive the loss of {nodes}; at risk: {groups}")
        }
        1 => "survives the loss of any one node".to_owned(),
        count => format!("survives the loss of any {count} nodes"),
    }
}

fn zone_failures(tolerance: &Tolerance) -> Vec<String> {
    let (mut safe, mut lines) = (Vec::new(), Vec::new());
    for (zone, groups) in &tolerance.zones {
        if groups.is_empty() {
            safe.push(zone.as_str());
        } else {
            let groups = group_names(groups);
            lines.push(format!("does not survive the loss of zone {zone}; at risk: {groups}"));
        }
    }
    let zones = match &safe[..] {
        [] => return lines,
        [zone] => format!("zone {zone}"),
        zones => format!("any one of these zones: {}", zones.join(", ")),
    };
    lines.insert(0, format!("survives the loss of {zones}"));
    lines
}

/// Returns the section as a JSON object.
pub fn json(view: &ClusterView) -> Option<Value> {
    let (tolerance, blockers) = view.tolerance()?;
    let nodes = tolerance.critical_nodes.iter();
    let nodes = nodes.map(|(id, groups)| json!({ "node_id": id, "groups_at_risk": groups }));
    let zones = tolerance.zones.iter().map(|(zone, groups)| {
        json!({ "zone": zone, "survives_loss": groups.is_empty(), "groups_at_risk": groups })
    });
    Some(json!({
        "node_failures": tolerance.node_failures,
        "critical_nodes": nodes.collect::<Vec<_>>(),
        "zones": zones.collect::<Vec<_>>(),
        "groups_without_quorum": tolerance.without_quorum,
        "blockers": blockers,
    }))
}
