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

use cycle::{Cycle, find};
use graph::{Dependency, Graph};

pub(crate) fn check(view: &IndexedHistory) -> Vec<Finding> {
    // The other checks cover single-key histories.
    if view.history.operations.iter().all(|it| it.request.steps.len() < 2 && !it.is_transaction()) {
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
    if !cycle::exists(graph) {
        return None;
    }
    KINDS.into_iter().find_map(|(name, with_time, has, others)| {
        let mut cycle = find(graph, has, others)?;
        cycle.retain(|(node, _)| graph.is_operation(*node));
        let operations = cycle.iter().map(|(node, _)| *node).collect();
        Some(Finding::new(if timed { with_time } else { name }, explain(view, &cycle), operations))
    })
}

/// Lists the operations of a cycle, and then why each precedes the next.
fn explain(view: &IndexedHistory, cycle: &Cycle) -> String {
    let mut lines = vec![format!("{} operations must each precede the next:", cycle.len())];
    lines.extend((1..).zip(cycle).map(|(a, (node, _))| format!("T{a} = {}", view.describe(*node))));
    for (a, (_, edge)) in (1..).zip(cycle) {
        let (b, key) = (a % cycle.len() + 1, edge.key.unwrap_or_default());
        let reason = match edge.dependency {
            Dependency::WriteWrite => format!("T{b} wrote {key} after T{a} (ww)"),
            Dependency::WriteRead => format!("T{b} saw T{a}'s write of {key} (wr)"),
            Dependency::ReadWrite => format!("T{a} did not see T{b}'s write of {key} (rw)"),
            Dependency::Time => format!("T{a} ended before T{b} began (real time)"),
        };
        lines.push(format!("T{a} < T{b}, because {reason}."));
    }
    lines.join("\n  ")
}
