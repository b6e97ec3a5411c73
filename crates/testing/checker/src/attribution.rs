//! Attributes committed log entries to the operations that proposed them.
//!
//! A response or a write id identifies an entry exactly. A write with neither can match any
//! remaining entry that has the same signature and was appended after the write was invoked.

use std::collections::{BTreeMap, HashMap, HashSet};

use crate::entries::{Entry, EntryId, Log, WriteId, write_id};
use crate::event::Header;
use crate::operation::{Decision, NEVER, Operation};
use crate::response::Part;
use crate::step::{Action, Expect, Step};
use crate::value::{Content, Value};

/// The signature of a single-step entry: shard, key hash, action, and whether it is conditional.
type Signature<'a> = (u64, &'a str, &'a str, bool);

/// Matches operations with log entries.
pub(crate) struct EntryMatcher<'a> {
    operations: &'a [Operation],
    log: &'a Log,
    /// False in an etcd keyspace, which counts its revisions.
    revisions_are_indexes: bool,
    /// Each key's newest shard. The logs of split or merged shards no longer exist.
    shards: HashMap<&'a str, u64>,
    /// Each key's hash in the log.
    names: HashMap<&'a str, &'a str>,
    /// The revision at which each key and value was observed, or 0 if only a condition names it.
    shown: HashMap<(&'a str, i64), u64>,
    /// Each shard's highest observed index over time.
    seen: HashMap<u64, Vec<(u64, u64)>>,
    /// Sessionless entries not attributed to any operation.
    unattributed: BTreeMap<Signature<'a>, Vec<&'a Entry>>,
}

/// Returns an action's name in the log, if it has a command of its own.
fn name(action: Action) -> Option<&'static str> {
    match action {
        Action::Put(_) => Some("put"),
        Action::Delete => Some("delete"),
        Action::Add(_) => Some("increment"),
        Action::Get | Action::Append(_) => None,
    }
}

impl<'a> EntryMatcher<'a> {
    pub(crate) fn of(header: &Header, operations: &'a [Operation], log: &'a Log) -> Self {
        let (shards, names, shown, seen) = Default::default();
        let unattributed = BTreeMap::new();
        let mut matcher = EntryMatcher {
            operations,
            log,
            revisions_are_indexes: !header.etcd,
            shards,
            names,
            shown,
            seen,
            unattributed,
        };
        operations.iter().for_each(|operation| matcher.observe(operation));
        let shown =
            matcher.indeterminate().filter_map(|(_, operation)| matcher.observed_entry(operation));
        let mut owned: HashSet<EntryId> = shown.collect();
        for operation in operations {
            for entry_id in matcher.entry_ids(operation) {
                owned.insert(entry_id);
                let entry = log.entries.get(&entry_id);
                if let ([step], Some([name])) =
                    (&operation.request.steps[..], entry.map(|entry| &entry.key_hashes[..]))
                {
                    matcher.names.entry(&step.key).or_insert(name);
                }
            }
        }
        for seen in matcher.seen.values_mut() {
            seen.sort_unstable();
            let mut highest = 0;
            for (_, index) in seen {
                highest = highest.max(*index);
                *index = highest;
            }
        }
        let others = log
            .entries
            .iter()
            .filter(|(entry_id, entry)| entry.write_id().is_none() && !owned.contains(entry_id));
        for (entry_id, entry) in others {
            if let (Some(action), [key]) = (&entry.operation, &entry.key_hashes[..]) {
                let signature = (entry_id.0, &key[..], &action[..], entry.conditional);
                matcher.unattributed.entry(signature).or_default().push(entry);
            }
        }
        matcher
    }

    /// Returns the entries of an acknowledged write. For a replayed response the row's revision
    /// identifies the entry, because the receipt belongs to the retry.
    pub(crate) fn entry_ids(&self, operation: &Operation) -> Vec<EntryId> {
        let Some(answer) = operation.answer().filter(|_| operation.writes()) else {
            return Vec::new();
        };
        let written = |key: &str| {
            let steps = &operation.request.steps;
            answer.applied && steps.iter().any(|step| step.key == key && step.action != Action::Get)
        };
        let entry_id = |part: &Part| {
            let receipt = part.receipt?;
            if !answer.replayed {
                return Some((receipt.shard, receipt.index));
            }
            let row = part.rows.iter().find(|row| written(&row.key))?;
            self.entry_at(receipt.shard, row.revision?)
        };
        answer.parts.iter().filter_map(entry_id).collect()
    }

    /// Returns the entry that wrote a revision, if the revision identifies one.
    fn entry_at(&self, shard: u64, revision: u64) -> Option<EntryId> {
        (self.revisions_are_indexes && revision > 0).then_some((shard, revision))
    }

    /// Records the shards, values and indexes that an operation observed.
    fn observe(&mut self, operation: &'a Operation) {
        for step in &operation.request.steps {
            if let Some(Expect::Value(value)) = step.expect {
                self.shown.entry((&step.key, value)).or_default();
            }
        }
        for part in operation.answer().into_iter().flat_map(|answer| &answer.parts) {
            if let Some(receipt) = part.receipt {
                for row in &part.rows {
                    let newest = self.shards.entry(&row.key).or_default();
                    *newest = receipt.shard.max(*newest);
                    if let Content::Value(Value::Number(value)) = row.value {
                        let shown = self.shown.entry((&row.key, value)).or_default();
                        *shown = row.revision.unwrap_or_default().max(*shown);
                    }
                }
                let seen = self.seen.entry(receipt.shard).or_default();
                seen.push((operation.ended, part.seen()));
            }
        }
    }

    /// Returns a shard's highest index observed before an operation was invoked. The operation's
    /// entry must be above it.
    fn floor(&self, shard: u64, operation: &Operation) -> u64 {
        let seen = self.seen.get(&shard).map_or(&[][..], |seen| seen);
        let before = seen.partition_point(|(ended, _)| *ended < operation.begun);
        before.checked_sub(1).map_or(0, |last| seen[last].1)
    }

    /// Whether the log covers every index at which the operation could have had a visible effect.
    fn log_covers(&self, operation: &Operation) -> bool {
        if operation.request.append.is_some() {
            // Without its key, the shard is unknown.
            return false;
        }
        let writes = operation.request.steps.iter().filter(|step| step.action != Action::Get);
        let mut shards = writes.map(|step| self.shards.get(&step.key[..]));
        shards.all(|shard| {
            let seen = shard.and_then(|shard| Some((shard, self.seen.get(shard)?.last()?.1)));
            seen.is_some_and(|(shard, last)| {
                self.log.has_all(*shard, self.floor(*shard, operation) + 1, last)
            })
        })
    }

    /// Resolves indeterminate writes. Returns the outcomes by operation index.
    pub(crate) fn decisions(&self) -> Vec<(usize, Decision)> {
        let mut decisions = self.by_write_id();
        let alike = self.without_write_id();
        decisions
            .extend(alike.iter().flat_map(|(signature, numbers)| self.assign(signature, numbers)));
        decisions.retain(|(number, _)| self.operations[*number].decision.is_none());
        decisions
    }

    /// Returns the indeterminate writes. No single entry shows what a transaction wrote.
    fn indeterminate(&self) -> impl Iterator<Item = (usize, &'a Operation)> {
        let all = self.operations.iter().enumerate();
        let all = all.filter(|(_, one)| one.request.crdt.is_none() && one.request.call.is_none());
        all.filter(|(_, one)| one.is_indeterminate() && one.writes() && !one.is_transaction())
    }

    /// Resolves the writes that have a write id.
    fn by_write_id(&self) -> Vec<(usize, Decision)> {
        let mut remembered: HashMap<WriteId, Option<Decision>> = HashMap::new();
        for entry in self.log.entries.values() {
            if let Some(write_id) = entry.write_id() {
                let decision = remembered.entry(write_id).or_default();
                *decision = decision.or(entry.decision());
            }
        }
        let decision = |(number, operation): (usize, &Operation)| {
            let write_id = operation.write.as_deref().and_then(write_id)?;
            let decision = match remembered.get(&write_id) {
                Some(decision) => *decision,
                None => self.log_covers(operation).then_some(Decision::NotApplied),
            };
            Some((number, decision?))
        };
        self.indeterminate().filter_map(decision).collect()
    }

    /// Groups the unobserved indeterminate writes without an id by signature.
    fn without_write_id(&self) -> BTreeMap<Signature<'a>, Vec<usize>> {
        let mut alike: BTreeMap<Signature, Vec<usize>> = BTreeMap::new();
        for (number, operation) in self.indeterminate().filter(|(_, one)| one.write.is_none()) {
            if let [step] = &operation.request.steps[..]
                && let Some(signature) = self.signature(step)
                && self.observed_entry(operation).is_none()
            {
                alike.entry(signature).or_default().push(number);
            }
        }
        alike
    }

    /// Returns a key's hash in the log.
    pub(crate) fn name(&self, key: &str) -> Option<&'a str> {
        self.names.get(key).copied()
    }

    /// Returns the entry of an indeterminate put whose value was observed.
    fn observed_entry(&self, operation: &Operation) -> Option<EntryId> {
        let [Step { key, action: Action::Put(value), .. }] = &operation.request.steps[..] else {
            return None;
        };
        self.entry_at(*self.shards.get(&key[..])?, *self.shown.get(&(&key[..], *value))?)
    }

    /// Whether no observation can distinguish two steps.
    fn are_alike(&self, one: &Step, other: &Step) -> bool {
        let is_unseen = |step: &Step| match step.action {
            Action::Put(value) => !self.shown.contains_key(&(&step.key[..], value)),
            _ => false,
        };
        one.expect == other.expect
            && (one.action == other.action || is_unseen(one) && is_unseen(other))
    }

    fn signature(&self, step: &Step) -> Option<Signature<'a>> {
        let (shard, key) = (self.shards.get(&step.key[..])?, self.names.get(&step.key[..])?);
        Some((*shard, key, name(step.action)?, step.expect.is_some()))
    }

    /// Returns the entries that no operation explains: duplicates, or writes reported as failed.
    pub(crate) fn unexplained(&self) -> Vec<&'a Entry> {
        if self.operations.iter().any(Operation::is_transaction) {
            // A write that meets an intent leaves an entry without effect, and is proposed again.
            return Vec::new();
        }
        let alike = self.without_write_id();
        let names: HashSet<&str> = self.names.values().copied().collect();
        let of_clients = self.unattributed.iter().filter(|((_, key, ..), _)| names.contains(key));
        let unexplained = of_clients.flat_map(|(signature, unattributed)| {
            // A conditional entry may have had no effect.
            let certain = unattributed.iter().filter(|_| !signature.3);
            certain.skip(alike.get(signature).map_or(0, Vec::len)).copied()
        });
        unexplained.collect()
    }

    /// Assigns the unattributed entries of one signature to the candidate operations.
    ///
    /// If the candidates are indistinguishable, each entry goes to the one invoked first, which
    /// constrains the linearization least. A candidate without an entry was not applied.
    fn assign(&self, signature: &Signature, numbers: &[usize]) -> Vec<(usize, Decision)> {
        let of = |number: usize| &self.operations[number];
        let unattributed =
            self.unattributed.get(signature).map_or(&[][..], |unattributed| unattributed);
        // An operation without a recorded completion may have had a session.
        let certain = numbers.iter().filter(|number| {
            let operation = of(**number);
            operation.ended != NEVER && self.log_covers(operation)
        });
        let certain: Vec<usize> = certain.copied().collect();
        let step = |number: usize| &of(number).request.steps[0];
        let are_alike = certain.iter().all(|one| self.are_alike(step(*one), step(certain[0])));
        // A delete without a condition or session cannot be rejected.
        let is_removal = signature.2 == "delete" && !signature.3;
        let mut left = unattributed.iter();
        let decisions = certain.iter().filter_map(|number| {
            let floor = self.floor(signature.0, of(*number));
            let comes_later = |entry: &&&Entry| entry.index > floor;
            let entry = if are_alike {
                left.find(comes_later)
            } else {
                unattributed.iter().find(comes_later)
            };
            match entry {
                None => Some((*number, Decision::NotApplied)),
                Some(entry) if are_alike && is_removal => {
                    Some((*number, Decision::Applied(entry.index)))
                }
                Some(_) => None,
            }
        });
        decisions.collect()
    }
}
