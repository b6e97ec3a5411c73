//! Spreads the requests over the nodes, and finds the nodes that no step can relieve.
//!
//! This takes precedence over the counts of replicas and leaders. Their steps must leave every
//! node well inside the limits that trigger these, so the two never undo each other. All limits are
//! multiples of a node's share.

use std::collections::{BTreeMap, VecDeque};

use super::PlanBuilder;
use crate::planner::{Hotspot, Liveness, MoveReason};

/// Above this, a node is overloaded.
const OVERLOADED: f64 = 1.25;
/// That limit once the load is being spread, so that noise does not start it again.
const OVERLOADED_WHILE_SPREADING: f64 = 1.18;
/// A step for the counts may take a node up to this.
const ACCEPTABLE: f64 = 1.15;
/// An overloaded node is relieved down to this.
const RELIEVED: f64 = 1.1;
/// Below this, a node is unused.
const UNUSED: f64 = 0.25;
/// The target of a step must end this far below where the source was, which exceeds the noise.
const MARGIN: f64 = 0.1;
/// A replica is copied only if that moves this much.
const COPY_WEIGHT_MIN: f64 = 0.05;
/// A shard is split only if its node serves this much of it. A smaller one fits on another node.
const SPLIT_WEIGHT_MIN: f64 = 0.15;
/// How many of the busiest or least busy nodes are tried as the other end of a step.
const PARTNERS_MAX: usize = 4;

/// A step that takes requests from one node.
#[derive(Clone, Copy)]
struct Relief {
    shard: usize,
    to: usize,
    /// The voter that a copy on `to` replaces, or `None` if `to` has a voter.
    replaced: Option<usize>,
    /// The requests that the source loses, and those that `to` gains.
    shed: f64,
    gained: f64,
}

impl PlanBuilder<'_> {
    /// Relieves overloaded nodes, and gives unused ones requests to serve.
    pub fn spread_load(&mut self) {
        for node in self.by_ratio().into_iter().rev() {
            // Little is gained by moving other shards away from one that dominates its node.
            let heaviest = self.weights_on(node).first().map_or(0.0, |(_, weight)| *weight);
            let (ratio, limit) = (self.requests.ratio(node, 0.0), self.load_limit());
            if ratio > limit.max(heaviest * RELIEVED) {
                let goal = RELIEVED.max(heaviest + MARGIN / 2.0);
                while self.requests.ratio(node, 0.0) > goal && self.relieve(node) {}
            }
        }
        for node in self.by_ratio() {
            while self.is_unused(node) && self.employ(node) {}
            if self.led[node] == 0
                && self.held_on(node).all(|shard| !self.has_step[shard])
                && self.first_leadership(node).is_none()
                && let Some((from, step)) = self.spare_leadership(node)
            {
                self.apply(from, step);
            }
        }
    }

    /// Returns the smallest copy that lets `to` lead a shard in place of a node that leads several.
    fn spare_leadership(&self, to: usize) -> Option<(usize, Relief)> {
        let busy = (0..self.voters.len()).filter(|&it| self.requests.of_leader[it] > 0.0);
        let leaders = busy.filter(|&it| self.is_settled(it)).map(|it| (it, self.voters[it][0]));
        let spare = leaders.filter(|(_, from)| self.led[*from] > 1);
        let copies = spare.filter_map(|(shard, from)| Some((from, self.copy(shard, from, to)?)));
        copies.min_by_key(|(_, step)| self.cluster.shards[step.shard].bytes)
    }

    fn load_limit(&self) -> f64 {
        if self.cluster.is_spreading { OVERLOADED_WHILE_SPREADING } else { OVERLOADED }
    }

    fn is_unused(&self, node: usize) -> bool {
        self.requests.is_able[node] && self.requests.ratio(node, 0.0) < UNUSED
    }

    /// Returns the live nodes, the least busy first, or none if the cluster is not busy.
    fn by_ratio(&self) -> Vec<usize> {
        let all = (0..self.cluster.nodes.len()).filter(|_| self.requests.mean > 0.0);
        let mut nodes = Vec::from_iter(all.filter(|&node| self.state(node) == Liveness::Live));
        nodes.sort_by(|a, b| self.requests.ratio(*a, 0.0).total_cmp(&self.requests.ratio(*b, 0.0)));
        nodes
    }

    /// Returns the shards of which the node serves requests, with their part of its share, the
    /// largest first. Local reads are left out, because they would stay.
    fn weights_on(&self, node: usize) -> Vec<(usize, f64)> {
        let requests = &self.requests;
        let weights = self.held_on(node).map(|shard| {
            let led = requests.of_leader[shard] * f64::from(self.voters[shard][0] == node);
            (shard, (led + requests.of_voter[shard]) / requests.shares[node])
        });
        let mut weights = Vec::from_iter(weights.filter(|(_, weight)| *weight > 0.0));
        weights.sort_by(|a, b| b.1.total_cmp(&a.1));
        weights
    }

    fn is_settled(&self, shard: usize) -> bool {
        !self.has_step[shard] && !self.cluster.shards[shard].load.is_estimated
    }

    /// Takes requests from a node, by transfers if possible. Returns whether it did.
    fn relieve(&mut self, node: usize) -> bool {
        let ceiling = self.requests.ratio(node, 0.0) - MARGIN;
        let fits = |it: &Relief| self.requests.ratio(it.to, it.gained) < ceiling;
        let steps = self.best_of(node, self.transfers(node).filter(fits)).map(|it| vec![it]);
        let steps = steps.or_else(|| self.chain_of_transfers(node, ceiling)).or_else(|| {
            let copies = self.copies(node, &self.by_ratio());
            Some(vec![self.best_of(node, copies.into_iter().filter(fits))?])
        });
        steps.is_some_and(|steps| steps.into_iter().all(|step| self.apply(node, step)))
    }

    /// Gives an unused node requests from one of the busiest. Returns whether it did.
    fn employ(&mut self, to: usize) -> bool {
        let sources = Vec::from_iter(self.by_ratio().into_iter().rev());
        let best = |from: usize, steps: Vec<Relief>| {
            let ceiling = self.requests.ratio(from, 0.0) - MARGIN;
            let helps = |it: &Relief| {
                it.to == to
                    && self.requests.ratio(to, it.gained) < ceiling
                    && self.requests.ratio(from, -it.shed) >= UNUSED + MARGIN
            };
            Some((from, self.best_of(from, steps.into_iter().filter(helps))?))
        };
        let leads_here = |from: &&usize| self.held_on(to).any(|it| self.voters[it][0] == **from);
        let transfer = (sources.iter().filter(leads_here))
            .find_map(|&from| best(from, self.transfers(from).collect()));
        let step = transfer.or_else(|| {
            let donors = sources.iter().filter(|&&from| self.led[from] > 1).take(PARTNERS_MAX);
            donors.chain(sources.first()).find_map(|&from| best(from, self.copies(from, &[to])))
        });
        step.is_some_and(|(from, step)| self.apply(from, step))
    }

    /// Returns the step after which the busier of its two nodes is the least busy.
    fn best_of(&self, from: usize, steps: impl Iterator<Item = Relief>) -> Option<Relief> {
        let peak = |it: &Relief| {
            self.requests.ratio(from, -it.shed).max(self.requests.ratio(it.to, it.gained))
        };
        steps.min_by(|a, b| peak(a).total_cmp(&peak(b)))
    }

    fn apply(&mut self, from: usize, Relief { shard, to, replaced, .. }: Relief) -> bool {
        let leads = self.voters[shard][0] == from;
        match replaced {
            None => self.transfer(shard, to, MoveReason::Load),
            Some(_) if self.is_full() => return false,
            Some(_) => {
                self.step(shard, replaced, Some(to), MoveReason::Load);
                if leads {
                    self.plan.steps.last_mut().into_iter().for_each(|step| step.leads = true);
                    self.prefer(shard, to);
                }
            }
        }
        !self.is_full()
    }

    /// Returns the transfers of a node's busy leaderships, unless it has only one leadership.
    fn transfers(&self, from: usize) -> impl Iterator<Item = Relief> {
        self.handovers(from).filter(move |_| self.led[from] > 1)
    }

    fn handovers(&self, from: usize) -> impl Iterator<Item = Relief> {
        let is_busy = move |&shard: &usize| {
            self.voters[shard][0] == from
                && self.requests.of_leader[shard] > 0.0
                && self.is_settled(shard)
        };
        self.held_on(from).filter(is_busy).flat_map(|shard| {
            let shed = self.requests.of_leader[shard];
            self.successors(shard).map(move |to| Relief {
                shard,
                to,
                replaced: None,
                shed,
                gained: shed,
            })
        })
    }

    /// Finds the shortest sequence of transfers in which each node makes room for the previous
    /// one's leadership. It may end at `start`, with a less busy shard.
    fn chain_of_transfers(&self, start: usize, ceiling: f64) -> Option<Vec<Relief>> {
        let mut paths = BTreeMap::from([(start, Vec::<Relief>::new())]);
        let mut queue = VecDeque::from([start]);
        while let Some(node) = queue.pop_front() {
            let path = paths[&node].clone();
            let makes_room = |step: &Relief| {
                path.last()
                    .is_none_or(|it| self.requests.ratio(node, it.gained - step.shed) < ceiling)
            };
            for step in self.handovers(node).filter(makes_room) {
                let extended = || [&path[..], &[step]].concat();
                let is_end = match path.first() {
                    Some(first) if step.to == start => {
                        self.requests.ratio(start, step.gained - first.shed) < ceiling
                    }
                    _ => {
                        self.led[start] > 1
                            && path.iter().all(|it| it.to != step.to)
                            && self.requests.ratio(step.to, step.gained) < ceiling
                    }
                };
                if is_end {
                    return Some(extended());
                }
                paths.entry(step.to).or_insert_with(|| {
                    queue.push_back(step.to);
                    extended()
                });
            }
        }
        None
    }

    /// Returns the copies that would take requests from a node to the first of `targets` that fit.
    fn copies(&self, from: usize, targets: &[usize]) -> Vec<Relief> {
        let least = COPY_WEIGHT_MIN * self.requests.shares[from];
        let shards = self.held_on(from).filter(|&shard| {
            let model = &self.cluster.shards[shard];
            self.is_settled(shard) && !model.awaits_split && model.load.total >= least
        });
        let copies = shards.flat_map(|shard| {
            let copies = targets.iter().filter_map(move |&to| self.copy(shard, from, to));
            copies.filter(move |it| it.shed >= least).take(PARTNERS_MAX)
        });
        copies.filter(|it| self.led[from] > 1 || self.voters[it.shard][0] != from).collect()
    }

    /// Returns the copy that lets `to` serve what `from` serves of a shard. A new leader may
    /// replace any voter, so it replaces the one on the fullest node.
    fn copy(&self, shard: usize, from: usize, to: usize) -> Option<Relief> {
        let (requests, model) = (&self.requests, &self.cluster.shards[shard]);
        let (pool, leads) = (self.pool(shard), self.voters[shard][0] == from);
        if !requests.is_able[to]
            || !pool.has_share[to]
            || leads && (model.is_pinned || !pool.suits_leader(to))
        {
            return None;
        }
        let of_replica = |node| requests.of_voter[shard] + requests.following(shard, node, to);
        let relieves = of_replica(from) >= COPY_WEIGHT_MIN * requests.shares[from];
        let voters = self.voters[shard].iter().copied();
        let replaced = voters
            .filter(|&node| (leads || node == from) && self.keeps_placement(shard, node, to))
            .max_by_key(|&node| {
                (node == from && relieves, self.scores.fullness(model.pool, node))
            })?;
        let led = requests.of_leader[shard] * f64::from(leads);
        let shed = led + of_replica(from) * f64::from(replaced == from);
        Some(Relief {
            shard,
            to,
            replaced: Some(replaced),
            shed,
            gained: led + of_replica(replaced),
        })
    }

    /// Returns whether a step for the counts may move this rate from one node to another.
    pub(super) fn may_shift(&self, rate: f64, from: usize, to: usize) -> bool {
        let ratio = |node, change| self.requests.ratio(node, change);
        rate == 0.0
            || ratio(to, rate) <= ACCEPTABLE
                && (ratio(from, -rate) >= UNUSED + MARGIN || ratio(to, rate) <= ratio(from, 0.0))
    }

    /// Returns the nodes that are still overloaded. If there are none but some are unused, it
    /// returns as many of the busiest.
    pub fn hotspots(&self) -> Vec<Hotspot> {
        let (nodes, requests) = (self.by_ratio(), &self.requests);
        let is_overloaded = |node: &usize| {
            let local: f64 =
                self.held_on(*node).filter_map(|it| requests.local.get(&(it, *node))).sum();
            requests.ratio(*node, 0.0) > self.load_limit() || local > requests.mean * OVERLOADED
        };
        let overloaded = nodes.iter().rev().copied().filter(is_overloaded);
        let overloaded =
            Vec::from_iter(overloaded.map(|it| self.hotspot(it, &nodes, SPLIT_WEIGHT_MIN)));
        if !overloaded.is_empty() || nodes.iter().any(|it| self.is_changing(*it)) {
            return overloaded;
        }
        let mut unused = Vec::from_iter(nodes.iter().copied().filter(|&node| self.is_unused(node)));
        let mut weight_min = 2.0 * (UNUSED + MARGIN);
        if unused.is_empty() && self.voters.len() < nodes.len() {
            // These nodes serve only reads, because there are too few shards for all to lead.
            unused.extend(nodes.iter().filter(|&&node| self.led[node] == 0));
            weight_min = SPLIT_WEIGHT_MIN;
        }
        let busiest = nodes.iter().rev().map(|&node| self.hotspot(node, &unused, weight_min));
        busiest.filter(|it| !it.divisible.is_empty()).take(unused.len()).collect()
    }

    /// Returns whether a change to one of the node's busy shards has yet to take effect.
    fn is_changing(&self, node: usize) -> bool {
        let mut weights = self.weights_on(node).into_iter();
        weights.any(|(shard, weight)| weight >= MARGIN && !self.is_settled(shard))
    }

    /// Describes a node. A shard is worth splitting if one of `targets` could serve a part of it.
    fn hotspot(&self, node: usize, targets: &[usize], weight_min: f64) -> Hotspot {
        let (requests, weights) = (&self.requests, self.weights_on(node));
        let could_move = |shard: usize| {
            let has_room = |to: &&usize| self.led[**to] == 0 || requests.ratio(**to, 0.0) < 1.0;
            let mut targets = targets.iter().filter(has_room);
            let leads = self.voters[shard][0] == node && requests.of_leader[shard] > 0.0;
            !self.cluster.shards[shard].is_pinned
                && targets.any(|&to| {
                    leads && self.successors(shard).any(|it| it == to)
                        || self.copy(shard, node, to).is_some()
                })
        };
        let is_dominated = weights.first().is_some_and(|(_, it)| *it > self.load_limit());
        let candidates = weights.iter().take(if is_dominated { 1 } else { usize::MAX });
        let mut divisible = Vec::from_iter(
            candidates.filter(|(shard, weight)| *weight >= weight_min && could_move(*shard)),
        );
        // The largest half that fits on another node needs the fewest further splits.
        let room = targets.first().map_or(0.0, |&to| self.load_limit() - requests.ratio(to, 0.0));
        let too_large = divisible.partition_point(|(_, weight)| weight / 2.0 > room);
        divisible[..too_large].reverse();
        divisible.rotate_left(too_large);
        let id = |(shard, _): &(usize, f64)| self.cluster.shards[*shard].id;
        let ratio = requests.ratio(node, 0.0);
        let has_local_reads = weights.iter().map(|it| it.1).sum::<f64>() < ratio / 2.0;
        Hotspot {
            node: self.cluster.nodes[node].id,
            ratio: if has_local_reads { requests.served[node] / requests.mean } else { ratio },
            is_changing: self.is_changing(node),
            busiest: weights.first().filter(|_| !has_local_reads).map(id),
            divisible: divisible.into_iter().map(id).collect(),
        }
    }
}
