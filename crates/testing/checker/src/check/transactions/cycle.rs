//! Cycle detection in the dependency graph.

use std::collections::{HashMap, VecDeque};

use super::graph::{Dependency, Edge, Graph};

/// The nodes of a cycle, each with its edge to the next.
pub(super) type Cycle<'h> = Vec<(usize, Edge<'h>)>;

/// Finds a cycle with one edge of kind `has` whose remaining edges are in `others`.
pub(super) fn find<'h>(
    graph: &Graph<'h>,
    has: Dependency,
    others: &[Dependency],
) -> Option<Cycle<'h>> {
    let allowed = |edge: &&Edge| edge.dependency == has || others.contains(&edge.dependency);
    let core = core(graph, allowed);
    let nodes = (0..core.len()).filter(|node| core[*node]);
    for (from, edge) in nodes.flat_map(|node| graph.after[node].iter().map(move |e| (node, e))) {
        if edge.dependency != has || !core[edge.to] {
            continue;
        }
        let back = |edge: &&Edge| core[edge.to] && others.contains(&edge.dependency);
        if let Some(mut cycle) = path(graph, edge.to, from, back) {
            cycle.insert(0, (from, *edge));
            return Some(cycle);
        }
    }
    None
}

/// Repeatedly trims sources and sinks, and marks the nodes that remain. None do if there is no
/// cycle.
fn core(graph: &Graph, allowed: impl Fn(&&Edge) -> bool) -> Vec<bool> {
    let count = graph.after.len();
    let mut before: Vec<Vec<usize>> = vec![Vec::new(); count];
    let mut after: Vec<Vec<usize>> = vec![Vec::new(); count];
    for (from, edges) in graph.after.iter().enumerate() {
        for edge in edges.iter().filter(&allowed) {
            before[edge.to].push(from);
            after[from].push(edge.to);
        }
    }
    let mut inside = vec![true; count];
    for (into, out) in [(&before, &after), (&after, &before)] {
        let is_inside = |node: &&usize| inside[**node];
        let mut degrees: Vec<usize> =
            into.iter().map(|nodes| nodes.iter().filter(is_inside).count()).collect();
        let mut free: Vec<usize> =
            (0..count).filter(|node| inside[*node] && degrees[*node] == 0).collect();
        while let Some(node) = free.pop() {
            inside[node] = false;
            for next in out[node].iter().filter(|next| inside[**next]) {
                degrees[*next] -= 1;
                if degrees[*next] == 0 {
                    free.push(*next);
                }
            }
        }
    }
    inside
}

/// The shortest path between two nodes, as its nodes but the last, each with its edge to the next.
fn path<'h>(
    graph: &Graph<'h>,
    from: usize,
    to: usize,
    allowed: impl Fn(&&Edge<'h>) -> bool,
) -> Option<Cycle<'h>> {
    let mut reached: HashMap<usize, (usize, Edge<'h>)> = HashMap::new();
    let mut queue = VecDeque::from([from]);
    while let Some(node) = queue.pop_front() {
        if node == to {
            let mut path = Vec::new();
            let mut at = to;
            while at != from {
                let (before, edge) = reached[&at];
                path.push((before, edge));
                at = before;
            }
            path.reverse();
            return Some(path);
        }
        for edge in graph.after[node].iter().filter(&allowed) {
            if edge.to != from && !reached.contains_key(&edge.to) {
                reached.insert(edge.to, (node, *edge));
                queue.push_back(edge.to);
            }
        }
    }
    None
}
