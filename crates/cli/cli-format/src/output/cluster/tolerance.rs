//! The section of `status` that says which failures the cluster survives.

use serde_json::{Value, json};

use crate::output::view::ClusterView;

/// Returns the section as text, starting with a blank line.
pub fn lines(view: &ClusterView) -> Vec<String> {
    let facts = view.describe_tolerance();
    if facts.is_empty() {
        return facts;
    }
    let heading = [String::new(), "Fault tolerance:".to_owned()];
    heading.into_iter().chain(facts.iter().map(|fact| format!("  {fact}"))).collect()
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
