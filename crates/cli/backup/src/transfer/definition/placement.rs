//! Reduces a placement to what a cluster's nodes can satisfy.
//!
//! The search starts with one unconstrained replica, and restores each part of the placement that
//! the cluster's own check accepts, the most important first. Layer 0 is the keyspace's placement,
//! and the later layers are those of its partitions.

use std::iter::once;

use quorate_client::api::{ClusterMap, ListPartition, MapKeyspace, MapShard, Placement};
use quorate_client::escape::controls;
use quorate_client::keyspace::list_value_span;
use quorate_placement::check_satisfiable;

use crate::transfer::error::{Error, Result};

pub(super) fn layers(keyspace: &MapKeyspace) -> Vec<Placement> {
    let of_partitions = keyspace.partitions.iter().map(|partition| &partition.placement);
    let all = once(&keyspace.settings().placement).chain(of_partitions);
    all.map(|placement| placement.clone().unwrap_or_default()).collect()
}

/// Adapts the placements of `keyspace`, and describes each change.
pub(super) fn fit(
    map: &ClusterMap,
    keyspace: &mut MapKeyspace,
    may_drop_labels: bool,
) -> Result<Vec<String>> {
    let wanted = layers(keyspace);
    let mut search = Search::new(map, keyspace);
    // Every shard of a list keyspace is in a partition.
    if (usize::from(wanted.len() > 1)..wanted.len()).all(|layer| search.fits(layer)) {
        return Ok(Vec::new());
    }
    search.layers.fill(Placement { replicas: 1, ..Default::default() });
    for (layer, Placement { required, .. }) in wanted.iter().enumerate() {
        if !search.try_change(layer, |it| it.required.clone_from(required)) {
            let labels = required.iter().map(|it| format!("{}={}", it.key, it.values.join(",")));
            let labels = labels.collect::<Vec<_>>().join(",");
            let reason = format!("no node satisfies --place {labels}{}", search.scopes[layer]);
            if !may_drop_labels {
                let keyspace = keyspace.name.clone();
                return Err(Error::Placement { keyspace, reason: controls(reason) });
            }
            search.notes.push(format!("{reason}, so it is dropped"));
        }
    }
    for (layer, placement) in wanted.iter().enumerate() {
        search.restore_replicas(layer, placement.replicas);
    }
    search.restore_preferences(&wanted);

    let of_partitions = keyspace.partitions.iter_mut().map(|partition| &mut partition.placement);
    let slots = once(&mut keyspace.settings.get_or_insert_default().placement).chain(of_partitions);
    for (slot, placement) in slots.zip(search.layers) {
        *slot = Some(placement).filter(|it| *it != Placement::default());
    }
    Ok(search.notes)
}

struct Search {
    /// The cluster's nodes, with a single shard that has the placement under test.
    trial: ClusterMap,
    layers: Vec<Placement>,
    /// The words that name each layer in a note.
    scopes: Vec<String>,
    notes: Vec<String>,
}

impl Search {
    fn new(map: &ClusterMap, keyspace: &MapKeyspace) -> Search {
        let (start, end) = list_value_span("trial");
        let partitions = vec![ListPartition { values: vec!["trial".into()], ..Default::default() }];
        let trial = ClusterMap {
            nodes: map.nodes.clone(),
            policy: map.policy.clone(),
            replicas_wanted: map.replicas_wanted,
            keyspaces: vec![MapKeyspace { partitions, ..Default::default() }],
            shards: vec![MapShard { start, end, ..Default::default() }],
            ..Default::default()
        };
        let scopes = keyspace.partitions.iter().map(|it| format!(" of partition {}", it.name));
        let scopes = once(String::new()).chain(scopes).collect();
        Search { trial, layers: layers(keyspace), scopes, notes: Vec::new() }
    }

    fn fits(&mut self, layer: usize) -> bool {
        let keyspace = &mut self.trial.keyspaces[0];
        keyspace.settings.get_or_insert_default().placement = Some(self.layers[0].clone());
        keyspace.partitions[0].placement = (layer > 0).then(|| self.layers[layer].clone());
        check_satisfiable(&self.trial, 0).is_ok()
    }

    /// Changes a layer, unless it or one that inherits from it would no longer fit.
    fn try_change(&mut self, layer: usize, change: impl FnOnce(&mut Placement)) -> bool {
        let before = self.layers[layer].clone();
        change(&mut self.layers[layer]);
        let mut affected = if layer == 0 { 0..self.layers.len() } else { layer..layer + 1 };
        let fits = self.layers[layer] == before || affected.all(|layer| self.fits(layer));
        if !fits {
            self.layers[layer] = before;
        }
        fits
    }

    fn restore_replicas(&mut self, layer: usize, wanted: u32) {
        if self.try_change(layer, |it| it.replicas = wanted) {
            return;
        }
        let inherited = match self.layers[0].replicas {
            replicas if layer > 0 && replicas > 0 => replicas,
            _ => self.trial.replicas_wanted,
        };
        let wanted = if wanted == 0 { inherited } else { wanted };
        // An inherited count, written as 0, grows with the cluster, so it is preferred.
        let fewer = [5, 3, 1].into_iter().filter(|count| *count < wanted);
        let mut counts =
            fewer.flat_map(|it| (it <= inherited).then_some(0).into_iter().chain([it]));
        let chosen = match counts.find(|count| self.try_change(layer, |it| it.replicas = *count)) {
            Some(0) => "the default".to_owned(),
            count => count.unwrap_or(1).to_string(),
        };
        let scope = &self.scopes[layer];
        self.notes.push(format!("too few nodes for --replicas {wanted}{scope}, so it is {chosen}"));
    }

    /// Restores the leader labels, the spread and the read replicas.
    fn restore_preferences(&mut self, wanted: &[Placement]) {
        let mut lost_readers = false;
        for (layer, Placement { leaders, spread, readers, .. }) in wanted.iter().enumerate().rev() {
            let has_leaders = self.try_change(layer, |it| it.leaders.clone_from(leaders));
            let has_spread = self.try_change(layer, |it| it.spread.clone_from(spread));
            // A partition without its own read replicas would inherit the keyspace's, which can
            // be outside its region.
            let would_leak = layer == 0 && lost_readers && !readers.is_empty();
            let has_readers =
                !would_leak && self.try_change(layer, |it| it.readers.clone_from(readers));
            lost_readers |= !has_readers;
            let parts =
                [("leaders", has_leaders), ("spread", has_spread), ("readers", has_readers)];
            for (option, _) in parts.iter().filter(|(_, is_kept)| !is_kept) {
                let scope = &self.scopes[layer];
                self.notes.push(format!("--{option}{scope} cannot be met, so it is dropped"));
            }
        }
    }
}
