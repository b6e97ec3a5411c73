//! Cycle detection in the dependency graph.

use std::collections::{HashMap, VecDeque};

use super::graph::{Dependency, Edge, Graph};

/// The nodes of a cycle, each with its edge to the next.
pub(super) type Cycle<'h> = Vec<(usize, Edge<'h>)>;

/// Whether the graph has any cycle. Takes linear time.
pub(super) fn exists(graph: &Graph) -> bool {
    components(graph, |_| true).into_iter().enumerate().any(|(node, root)| node != root)
}

/// Finds a cycle with one edge of kind `has` whose remaining edges are in `others`.
pub(super) fn find<'h>(
    graph: &Graph<'h>,
    has: Dependency,
    others: &[Dependency],
) -> Option<Cycle<'h>> {
    let allowed = |edge: &&Edge| edge.dependency == has || others.contains(&edge.dependency);
    let roots = components(graph, allowed);
    let nodes = 0..roots.len();
    for (from, edge) in nodes.flat_map(|node| graph.after[node].iter().map(move |e| (node, e))) {
        let is_inside = |edge: &Edge| roots[edge.to] == roots[from];
        if edge.dependency != has || !is_inside(edge) {
            continue;
        }
        let back = |edge: &&Edge| is_inside(edge) && others.contains(&edge.dependency);
        if let Some(mut cycle) = path(graph, edge.to, from, back) {
            cycle.insert(0, (from, *edge));
            return Some(cycle);
        }
    }
    None
}

/// Maps each node to a representative of its strongly connected component (Kosaraju's algorithm).
fn components(graph: &Graph, allowed: impl Fn(&&Edge) -> bool) -> Vec<usize> {
    const UNASSIGNED: usize = usize::MAX;
    let mut before: Vec<Vec<usize>> = vec![Vec::new(); graph.after.len()];
    for (from, edges) in graph.after.iter().enumerate() {
        edges.iter().filter(&allowed).for_each(|edge| before[edge.to].push(from));
    }
    let (mut roots, mut stack) = (vec![UNASSIGNED; before.len()], Vec::new());
    for root in postorder(&before).into_iter().rev() {
        stack.push(root);
        while let Some(node) = stack.pop() {
            if roots[node] == UNASSIGNED {
                roots[node] = root;
                stack.extend(graph.after[node].iter().filter(&allowed).map(|edge| edge.to));
            }
        }
    }
    roots
}

/// Returns all nodes in depth-first postorder. Paths are too long for recursion.
fn postorder(edges: &[Vec<usize>]) -> Vec<usize> {
    let (mut order, mut visited) = (Vec::new(), vec![false; edges.len()]);
    let mut stack: Vec<(usize, bool)> = (0..edges.len()).map(|node| (node, false)).collect();
    while let Some((node, is_finished)) = stack.pop() {
        if is_finished {
            order.push(node);
        } else if !std::mem::replace(&mut visited[node], true) {
            stack.push((node, true));
            stack.extend(edges[node].iter().map(|next| (*next, false)));
        }
    }
    order
}

/// The path with the fewest operations, as its nodes but the last, each with its edge to the next.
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
                match graph.is_operation(edge.to) {
                    true => queue.push_back(edge.to),
                    false => queue.push_front(edge.to),
                }
            }
        }
    }
    None
}
