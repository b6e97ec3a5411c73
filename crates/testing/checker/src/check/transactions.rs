//! Checks multi-key requests for strict serializability.
//!
//! This follows Elle (Kingsbury and Alvaro, "Elle: Inferring Isolation Anomalies from Experimental
//! Observations", 2020). Observed lists or revisions give each key's version order, and with it the
//! dependencies from one transaction to another:
//!
//! - **ww**: the second overwrote the version that the first wrote.
//! - **wr**: the second read the version that the first wrote.
//! - **rw**: the second overwrote the version that the first read.
//!
//! A dependency cycle is an anomaly, named as by Adya ("Weak Consistency", 1999): **G0** has only
//! ww edges, **G1c** ww and wr, **G-single** one rw, and **G2** several. A cycle that needs
//! real-time edges gets the suffix `-realtime`; such a history is serializable, but not strictly.
//! One cycle of the most severe kind is reported. The `origins` check finds G1a and G1b.

mod cycle;
mod graph;

use crate::indexed::IndexedHistory;
use crate::report::Finding;

use cycle::find;
use graph::{Dependency, Graph, Node};

pub(crate) fn check(view: &IndexedHistory) -> Vec<Finding> {
    // The other checks cover single-key histories.
    if view.history.operations.iter().all(|operation| operation.request.steps.len() < 2) {
        return Vec::new();
    }
    let (mut graph, mut findings) = Graph::of(view);
    findings.extend(worst(view, &graph, false));
    if findings.is_empty() {
        graph.add_time(view.history);
        findings.extend(worst(view, &graph, true));
    }
    findings
}

fn worst(view: &IndexedHistory, graph: &Graph, timed: bool) -> Option<Finding> {
    use Dependency::{ReadWrite, Time, WriteRead, WriteWrite};
    /// The name, the real-time name, the required edge and the other edges allowed.
    type Kind = (&'static str, &'static str, Dependency, &'static [Dependency]);
    const KINDS: [Kind; 4] = [
        ("G0", "G0-realtime", WriteWrite, &[WriteWrite, Time]),
        ("G1c", "G1c-realtime", WriteRead, &[WriteWrite, WriteRead, Time]),
        ("G-single", "G-single-realtime", ReadWrite, &[WriteWrite, WriteRead, Time]),
        ("G2", "G2-realtime", ReadWrite, &[WriteWrite, WriteRead, ReadWrite, Time]),
    ];
    KINDS.into_iter().find_map(|(name, with_time, has, others)| {
        let cycle = find(graph, has, others)?;
        let mut what = String::new();
        let mut operations = Vec::new();
        for (node, edge) in &cycle {
            // Skip the auxiliary nodes of real-time edges.
            if let Node::Operation(number) = graph.node(*node) {
                let key = edge.key.map_or(String::new(), |key| format!(" of {key}"));
                what += &format!("{} —{}{key}→ ", view.describe(number), edge.dependency);
                operations.push(number);
            }
        }
        let name = if timed { with_time } else { name };
        Some(Finding::new(name, what + "the first", operations))
    })
}
