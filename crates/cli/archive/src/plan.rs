//! Finds the objects that restore keyspaces to a given time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use futures::TryStreamExt;
use quorate_proto::escape;
use quorate_proto::v1::{MapKeyspace, MapShard};

use crate::archive::Archive;
use crate::chain::{Chain, ChainState};
use crate::data::ObjectRef;
use crate::error::{Error, Result, record};
use crate::manifest::Manifest;
use crate::time::{end_of_milli, format_time, millis};
use crate::{Kind, Omission, Selection, Source};

/// The number of intervals that an error lists.
const LISTED_MAX: usize = 20;

/// What to restore.
#[derive(Clone, Debug, Default)]
pub struct Query {
    /// The time, or `None` for the latest that covers `keyspaces`.
    ///
    /// Times are displayed in milliseconds. A time in the first or last millisecond of a covered
    /// interval is therefore moved into it, and the end of a cut's millisecond means that cut.
    pub at: Option<u64>,
    /// The chain, or `None` for the newest that fits. Without `keyspaces`, chains of all
    /// keyspaces take precedence.
    pub chain: Option<String>,
    /// The names of the keyspaces, or none for all.
    pub keyspaces: Vec<String>,
}

/// How to restore a [`Query`].
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// The chain to read.
    pub chain: String,
    /// The cluster that was backed up.
    pub source: Source,
    /// The time of the restored state.
    pub time: u64,
    /// Whether `time` is a strict cut.
    pub strict: bool,
    /// Whether a backup ends at `time`.
    pub ends_backup: bool,
    /// The greatest revision in any chain of the source.
    pub max_revision: u64,
    /// The latest cut in any chain of the source.
    pub latest: u64,
    /// The keyspaces, sorted by id.
    pub keyspaces: Vec<KeyspacePlan>,
    /// What the chain lacks at `time`.
    pub omitted: Vec<Omission>,
    /// The users and roles of the last backup up to `time`, if it has them.
    pub users: Option<ObjectRef>,
}

/// How to restore one keyspace.
#[derive(Clone, Debug, Default)]
pub struct KeyspacePlan {
    /// The definition at the first cut that is not before the plan's time.
    pub definition: MapKeyspace,
    /// The shards at that cut.
    pub shards: Vec<MapShard>,
    /// The time of the manifest with the base or CRDT copy.
    pub copied_at: u64,
    /// Whether the CRDT copy may lack the updates of an unreachable writer.
    pub inexact: bool,
    /// The base or CRDT copy, to be applied first.
    pub base: Vec<ObjectRef>,
    /// The changes, to be applied in order. Skip those after the plan's time.
    pub changes: Vec<ObjectRef>,
    /// For an etcd keyspace: like [`Plan::max_revision`], but without the other keyspaces if the
    /// backups tell them apart.
    pub max_revision: u64,
    /// For an etcd keyspace: the latest cut in any chain that selects it.
    pub latest: u64,
}

impl Archive {
    /// Plans a restore, and checks that its objects exist with the right sizes.
    ///
    /// # Errors
    /// No chain covers the query, the newest one that might is damaged or deleted, no identity
    /// fits it, or the chains are of several clusters and the query names none.
    pub async fn plan(&self, query: &Query) -> Result<Plan> {
        let all = self.list().await?;
        let mut chains = self.choose(&all, query.chain.as_deref())?;
        chains.retain(Chain::is_committed);
        self.require_one_source(&chains)?;
        if query.keyspaces.is_empty() {
            // A one-off backup of some keyspaces must not narrow a restore of all.
            chains.sort_by_key(|it| {
                it.last.as_ref().is_none_or(|it| it.selection.keyspaces.is_empty())
            });
        }
        let mut unreadable = None;
        for chain in chains.iter().rev().filter(|chain| may_cover(chain, query)) {
            if let ChainState::Damaged(damage) = &chain.state {
                match (query.at, &chain.last) {
                    (Some(at), Some(last)) if millis(at) <= millis(last.time) => {}
                    // Its interval is unknown, and another chain may have the requested state.
                    (Some(_), None) => {
                        unreadable.get_or_insert(damage);
                        continue;
                    }
                    (_, last) => {
                        let newest = chains.iter().rev().find_map(|it| it.last.as_ref());
                        return Err(with_advice(
                            with_cause(damage, chain),
                            last.as_ref().or(newest),
                        ));
                    }
                }
            }
            let mut intervals = Vec::new();
            self.coverage(chain, &query.keyspaces, query.at, &mut intervals).await?;
            if let Some(time) = intervals.iter().rev().find_map(|it| fit(query.at, it)) {
                if query.at.is_none() && query.chain.is_none() {
                    self.require_no_deleted_successor(chain, &all).await?;
                }
                let mut plan = self.plan_chain(chain, time, &query.keyspaces).await?;
                plan.consider_other_chains(chain, &all, query);
                return Ok(plan);
            }
        }
        match unreadable {
            Some(damage) => Err(damage.clone()),
            None => Err(self.not_covered(&chains, query).await?),
        }
    }

    /// Returns the chain and the time of the last readable backup that has users and roles, among
    /// those of the plan's cluster up to its time.
    ///
    /// # Errors
    /// The store fails.
    pub async fn last_with_users(&self, plan: &Plan) -> Result<Option<(String, u64)>> {
        let mut last: Option<(String, u64)> = None;
        let all = self.list().await?;
        for chain in all.iter().filter(|it| it.is_committed() && it.is_of(&plan.source)) {
            let walk = self.walk(chain, Some(plan.time), |_, it| {
                let is_later = last.as_ref().is_none_or(|(_, time)| *time <= it.time);
                if it.has_users && it.time <= plan.time && is_later {
                    last = Some((it.chain.clone(), it.time));
                }
            });
            record(walk.await, &mut Vec::new())?;
        }
        Ok(last)
    }

    /// An older state must not pass for the latest.
    async fn require_no_deleted_successor(&self, chain: &Chain, all: &[Chain]) -> Result<()> {
        let Some(last) = &chain.last else { return Ok(()) };
        let mut deleted = self.deleted(all).await?.into_iter();
        match deleted.find(|it| it.is_of(&last.source) && it.end > last.start).map(|it| it.state) {
            Some(ChainState::Damaged(loss)) => Err(with_advice(loss, Some(last))),
            _ => Ok(()),
        }
    }

    fn require_one_source(&self, chains: &[Chain]) -> Result<()> {
        let newest: BTreeMap<_, _> = chains.iter().map(|it| (it.source_tag(), it)).collect();
        let describe = |chain: &&Chain| {
            let cluster = chain.last.as_ref().map_or("unknown", |last| &last.source.cluster);
            format!("{} (cluster {cluster}, up to {})", chain.name, format_time(chain.end))
        };
        match newest.len() {
            0 => Err(Error::NotFound(format!("found no complete backup in {self}"))),
            1 => Ok(()),
            count => Err(Error::Invalid(escape::controls(format!(
                "{self} has backups of {count} clusters; choose one with --chain. The newest \
                 of each: {}",
                newest.values().map(describe).collect::<Vec<_>>().join(", ")
            )))),
        }
    }

    /// Visits each manifest with its predecessor, up to the one that reaches `until`, which it
    /// returns.
    async fn walk(
        &self,
        chain: &Chain,
        until: Option<u64>,
        mut visit: impl FnMut(Option<&Manifest>, &Manifest),
    ) -> Result<Option<Manifest>> {
        let Some(last) = &chain.last else { return Ok(None) };
        // Several manifests may share the chain's last time.
        let until = until.filter(|until| *until < last.time);
        let mut manifests = self.read_manifests(&chain.name, 1..=last.sequence);
        let mut previous = None;
        loop {
            let advise = |error| with_advice(error, previous.as_ref());
            let Some(manifest) = manifests.try_next().await.map_err(advise)? else { break };
            manifest.check_follows(previous.as_ref())?;
            visit(previous.as_ref(), &manifest);
            if until.is_some_and(|it| it <= manifest.time || it == end_of_milli(manifest.time)) {
                return Ok(Some(manifest));
            }
            previous = Some(manifest);
        }
        Ok(previous)
    }

    /// Collects the intervals in which the chain has all of the keyspaces.
    async fn coverage(
        &self,
        chain: &Chain,
        names: &[String],
        until: Option<u64>,
        intervals: &mut Vec<RangeInclusive<u64>>,
    ) -> Result<()> {
        if names.is_empty() {
            intervals.extend(chain.last.as_ref().map(|last| last.start..=last.time));
            return Ok(());
        }
        self.walk(chain, until, |previous, manifest| {
            let mut continues = true;
            for name in names {
                let found = manifest.keyspaces.iter().find(|it| it.definition.name == *name);
                let Some(keyspace) = found else { return };
                continues &= keyspace.continues()
                    && previous.is_some_and(|it| it.keyspace(keyspace.definition.id).is_some());
            }
            let start = intervals.pop_if(|_| continues).map_or(manifest.time, |it| *it.start());
            intervals.push(start..=manifest.time);
        })
        .await
        .map(drop)
    }

    async fn plan_chain(&self, chain: &Chain, time: u64, names: &[String]) -> Result<Plan> {
        let mut plan = Plan { chain: chain.name.clone(), ..Plan::default() };
        let last = self.walk(chain, Some(time), |_, it| plan.advance(it, time, names)).await?;
        // The last definition has every list value that the changes may use.
        for whole in last.unwrap_or_default().unseal(&self.codec)? {
            let id = whole.definition.id;
            if let Some(keyspace) = plan.keyspaces.iter_mut().find(|it| it.definition.id == id) {
                (keyspace.definition, keyspace.shards) = (whole.definition, whole.shards);
            }
        }
        let is_planned =
            |name: &&String| plan.keyspaces.iter().any(|it| it.definition.name == **name);
        if let Some(name) = names.iter().find(|name| !is_planned(name)) {
            let time = format_time(time);
            return Err(Error::Invalid(format!(
                "keyspace {name} was created or dropped at {time}; choose another time"
            )));
        }
        let listing = self.store.list(&chain.name).await?;
        for object in plan.keyspaces.iter().flat_map(|it| it.base.iter().chain(&it.changes)) {
            object.check_listed(&listing).map_err(|error| with_advice(error, None))?;
        }
        Ok(plan)
    }

    async fn not_covered(&self, chains: &[Chain], query: &Query) -> Result<Error> {
        let mut covered = Vec::new();
        for chain in chains {
            let mut intervals = Vec::new();
            let walked = self.coverage(chain, &query.keyspaces, None, &mut intervals).await;
            record(walked, &mut Vec::new())?;
            covered.extend(intervals.iter().map(|interval| {
                match [interval.start(), interval.end()].map(|time| format_time(*time)) {
                    [start, end] if start == end => start,
                    [start, end] => format!("{start} to {end}"),
                }
            }));
        }
        if covered.len() > LISTED_MAX {
            let hidden = 1..covered.len() - (LISTED_MAX - 1);
            covered.splice(hidden.clone(), [format!("{} more", hidden.len())]);
        }
        let mut message = format!("no backup in {self} covers");
        if !query.keyspaces.is_empty() {
            message += &format!(" keyspace {}", query.keyspaces.join(" and "));
            message += if query.at.is_some() { " at" } else { "" };
        }
        if let Some(at) = query.at {
            message += &format!(" {}", format_time(at));
        }
        if covered.is_empty() {
            let keyspaces = chains.iter().flat_map(|it| &it.last).flat_map(|it| &it.keyspaces);
            let names: BTreeSet<&str> = keyspaces.map(|it| &*it.definition.name).collect();
            message += &format!("; it has {}", Vec::from_iter(names).join(", "));
        } else {
            message += &format!("; the covered times are {}", covered.join(", "));
        }
        Ok(Error::NotCovered(escape::controls(message)))
    }
}

impl Plan {
    /// Extends the plan with the part of the next manifest up to `target`.
    fn advance(&mut self, manifest: &Manifest, target: u64, names: &[String]) {
        let is_whole = manifest.time <= target;
        let is_wanted = |name: &String| names.is_empty() || names.contains(name);
        self.source = manifest.source.clone();
        self.time = manifest.time.min(target);
        self.ends_backup = is_whole;
        self.strict = manifest.strict && is_whole;
        self.omitted = manifest.omitted.iter().filter(|it| is_wanted(&it.name)).cloned().collect();
        if is_whole {
            self.users = manifest.users().or(self.users.take()).filter(|_| manifest.has_users);
        }

        let mut before: BTreeMap<_, _> =
            self.keyspaces.drain(..).map(|it| (it.definition.id, it)).collect();
        for keyspace in manifest.keyspaces.iter().filter(|it| is_wanted(&it.definition.name)) {
            let MapKeyspace { id, name, .. } = &keyspace.definition;
            let mut plan = if keyspace.base && is_whole {
                let (copied_at, inexact) = (manifest.time, keyspace.inexact);
                KeyspacePlan { copied_at, inexact, ..KeyspacePlan::default() }
            } else if let Some(plan) = before.remove(id).filter(|_| keyspace.continues()) {
                plan
            } else {
                self.omit(name, format!("its backup starts at {}", format_time(manifest.time)));
                continue;
            };
            plan.definition = keyspace.definition.clone();
            for object in manifest.objects.iter().filter(|object| object.keyspace == *id) {
                match object.kind() {
                    Kind::Changes => plan.changes.push(manifest.locate(object)),
                    Kind::Base | Kind::Crdt if is_whole => plan.base.push(manifest.locate(object)),
                    Kind::Base | Kind::Crdt | Kind::Users | Kind::Unspecified => {}
                }
            }
            self.keyspaces.push(plan);
        }
        for ended in before.values().filter(|_| !is_whole) {
            let reason = format!("its backup ends at {}", format_time(manifest.after));
            self.omit(&ended.definition.name, reason);
        }
        self.keyspaces.sort_by_key(|it| it.definition.id);
    }

    /// Adds what all chains of the source say about revisions and unselected keyspaces.
    fn consider_other_chains(&mut self, chain: &Chain, all: &[Chain], query: &Query) {
        let source = self.source.clone();
        let others = all.iter().rev().filter(|it| it.is_of(&source));
        for last in others.filter(|it| it.is_committed()).flat_map(|it| &it.last) {
            self.max_revision = self.max_revision.max(last.max_revision);
            self.latest = self.latest.max(last.time);
            for plan in self.keyspaces.iter_mut().filter(|it| it.definition.etcd) {
                let name = &plan.definition.name;
                if selects(&last.selection, name) {
                    let own = last.etcd_revisions.get(name).copied();
                    plan.max_revision = plan.max_revision.max(own.unwrap_or(last.max_revision));
                    plan.latest = plan.latest.max(last.time);
                }
            }
            for name in last.keyspaces.iter().map(|it| &it.definition.name) {
                if !query.keyspaces.is_empty() || self.omitted.iter().any(|it| it.name == *name) {
                    continue;
                }
                if chain.last.as_ref().is_some_and(|own| !selects(&own.selection, name)) {
                    self.omit(name, format!("it is in chain {}", last.chain));
                } else if query.at.is_none() && query.chain.is_none() && last.time > self.time {
                    let time = format_time(last.time);
                    self.omit(
                        name,
                        format!("only its newer state of {time}, in chain {}", last.chain),
                    );
                }
            }
        }
    }

    fn omit(&mut self, name: &str, reason: String) {
        self.omitted.push(Omission { name: name.to_owned(), reason });
    }
}

pub(crate) fn selects(selection: &Selection, name: &String) -> bool {
    (selection.keyspaces.is_empty() || selection.keyspaces.contains(name))
        && !selection.exclude.contains(name)
}

/// Whether the chain's last manifest leaves it possible that the chain covers the query.
fn may_cover(chain: &Chain, query: &Query) -> bool {
    chain.last.as_ref().is_none_or(|last| {
        query.keyspaces.iter().all(|name| selects(&last.selection, name))
            && fit(query.at, &(last.start..=chain.end)).is_some()
    })
}

/// Returns the time in the interval that `at` means, if any.
fn fit(at: Option<u64>, interval: &RangeInclusive<u64>) -> Option<u64> {
    let Some(at) = at else { return Some(*interval.end()) };
    let time = at.max(*interval.start()).min(*interval.end());
    (millis(time) == millis(at)).then_some(time)
}

/// Adds to a finding why the chain ends early.
fn with_cause(damage: &Error, chain: &Chain) -> Error {
    match (damage, chain.shortfall()) {
        (Error::Damaged { object, problem }, Some(cause)) => {
            Error::damaged(object, format!("{problem}; {cause}"))
        }
        _ => damage.clone(),
    }
}

/// Adds to a finding how to restore an earlier state.
fn with_advice(mut error: Error, readable: Option<&Manifest>) -> Error {
    if let Error::Damaged { problem, .. } = &mut error {
        let time = readable.map(|it| format!(" {}", format_time(it.time))).unwrap_or_default();
        *problem += &format!("; to restore another state, use --at{time} or --chain");
    }
    error
}
