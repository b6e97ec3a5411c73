//! Client operations, which are also reported to the oracle.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::v1::threshold::Predicate;
use quorate_proto::v1::{
    CrdtChange, CrdtValue, ReadRequest, Threshold, UpdateRequest, crdt_change,
};

use super::world::{Fact, Promise, Property, World};
use crate::oracle::{Action, Content, Ids, Op};
use crate::replica::{Error, Observed, Round};
use crate::{Changes, Dot, Malformed, Schema, Update, Verdict};

/// The key of scripted tests.
pub const KEY: Bytes = Bytes::from_static(b"k");

#[derive(Clone)]
pub struct Change {
    pub member: Bytes,
    pub action: Action,
    /// With the updates that were visible to the read that returned it.
    pub context: Option<(Bytes, Ids)>,
}

pub fn change(member: &str, action: Action) -> Change {
    Change { member: member.to_owned().into(), action, context: None }
}

pub fn increment(amount: i64) -> Change {
    change("", Action::Increment(amount))
}

pub fn add(member: &str) -> Change {
    change(member, Action::Add)
}

pub fn remove(member: &str) -> Change {
    change(member, Action::Remove)
}

pub fn parse(schema: Schema, key: &Bytes, changes: &[Change]) -> Changes {
    let changes = changes.iter().map(|change| CrdtChange {
        member: change.member.clone(),
        context: change.context.as_ref().map(|it| it.0.clone()).unwrap_or_default(),
        action: Some(match change.action.clone() {
            Action::Increment(amount) => crdt_change::Action::Increment(amount),
            Action::Add => crdt_change::Action::Add(true),
            Action::Put(value) => crdt_change::Action::Put(value),
            Action::Remove => crdt_change::Action::Remove(true),
        }),
    });
    let request =
        UpdateRequest { key: key.clone(), changes: changes.collect(), ..Default::default() };
    Changes::parse(schema, &request).unwrap()
}

impl World {
    fn clock(&self, writer: u64) -> u64 {
        self.now_ms.saturating_add_signed(self.hosts[&writer].skew_ms)
    }

    /// Stages an update.
    pub fn write(
        &mut self,
        writer: u64,
        key: &Bytes,
        changes: Vec<Change>,
    ) -> Result<Dot, Error<Malformed>> {
        self.now_ms += 1;
        let parsed = parse(self.schema, key, &changes);
        let staged =
            self.replica(writer).write(&mut self.pin(writer), &parsed, self.clock(writer))?;
        Ok(self.record(writer, staged.value.update, changes))
    }

    /// Updates [`KEY`] and waits for the disk.
    pub fn update(&mut self, writer: u64, change: Change) -> Dot {
        let dot = self.write(writer, &KEY, vec![change]).unwrap();
        self.sync(writer, usize::MAX);
        dot
    }

    pub fn transfer(&mut self, from: u64, key: &Bytes, to: u64, wanted: u64) {
        let (replica, now_ms) = (self.replica(from), self.clock(from));
        if let Ok(Some(staged)) = replica.transfer(&mut self.pin(from), key, to, wanted, now_ms) {
            self.record(from, staged.update, Vec::new());
            self.count("transfer");
        }
    }

    fn record(&mut self, writer: u64, update: Arc<Update>, changes: Vec<Change>) -> Dot {
        let dot @ Dot { origin, sequence } = update.dot;
        let mut past = self.durable(writer);
        past.extend(self.hosts[&writer].process.unsynced.iter().flat_map(|(ids, _)| ids));
        let changes = changes.into_iter().map(|it| (it.member, it.action, it.context.map(|c| c.1)));
        let id = self.oracle.record(Op {
            key: update.key.clone(),
            past: &past - &self.applied(writer).hidden,
            now_ms: self.clock(writer),
            rank: (writer, origin.generation, origin.nonce, sequence),
            changes: changes.collect(),
        });
        let is_new = self.ids.insert(dot, id).is_none();
        self.require(Property::A1, is_new, format_args!("{dot} is issued twice"));
        let is_open = self.latest().ledger.is_open(writer);
        self.require(Property::A6, is_open, format_args!("the writer of {dot} is not open"));
        self.keys.insert(update.key.clone());
        self.facts.push(Fact { update, past, holders: BTreeSet::new() });
        self.flush(writer);
        dot
    }

    /// Reads a key in pages of two members. Returns `None` unless the writer is open.
    pub fn read(&self, writer: u64, key: &Bytes) -> Option<Observed<CrdtValue>> {
        let read = self.replica(writer).read(&mut self.pin(writer), |view| {
            let mut request = ReadRequest { key: key.clone(), limit: 2, ..Default::default() };
            let mut value = view.read(&request)?;
            while value.more {
                request.after_member = value.entries.last().unwrap().member.clone();
                let page = view.read(&request)?;
                value.entries.extend(page.entries);
                value.more = page.more;
            }
            Ok(value)
        });
        let read = read.inspect_err(|error| assert_eq!(*error, Error::NotOpen)).ok()?;
        let expected = self.expected(writer).get(key).cloned().unwrap_or_default();
        let problem = format_args!("writer {writer} reads {read:?} instead of {expected:?}");
        self.require(Property::A3, Content::from(&read.value) == expected, problem);
        Some(read)
    }

    /// Returns the members of [`KEY`].
    pub fn members(&self, writer: u64) -> Vec<Bytes> {
        self.read(writer, &KEY).unwrap().value.entries.into_iter().map(|it| it.member).collect()
    }

    /// Returns the value of the counter [`KEY`].
    pub fn value(&self, writer: u64) -> i64 {
        self.read(writer, &KEY).unwrap().value.counter.map_or(0, |it| it.value.unwrap())
    }

    /// Evaluates a threshold, unless it is refused. A final yes is checked again at the end.
    pub fn threshold(&mut self, writer: u64, key: &Bytes, predicate: Predicate) -> Option<Verdict> {
        let threshold = Threshold { predicate: Some(predicate) };
        let verdict = self.verdict(writer, key, &threshold)?;
        if verdict.reached && verdict.is_final {
            let (life, basis) =
                (self.applied(writer).lives.get(key).copied(), self.visible(writer));
            self.promises.push(Promise { key: key.clone(), life, threshold, basis });
            self.count("final answer");
        }
        Some(verdict)
    }

    pub fn verdict(&self, writer: u64, key: &[u8], threshold: &Threshold) -> Option<Verdict> {
        let mut pinned = self.pin(writer);
        self.replica(writer).read(&mut pinned, |it| it.threshold(key, threshold)).ok()?.value.ok()
    }

    /// Starts an exact read or takes its next step. Returns whether it is done.
    pub fn advance_exact_read(&mut self, writer: u64) -> bool {
        let running = self.host(writer).process.exact_read.take();
        let (mut round, acknowledged) =
            running.unwrap_or_else(|| (Round::exact_read(), &self.pending | &self.latest().ids));
        if self.advance_round(writer, &mut round).is_none() {
            self.host(writer).process.exact_read = Some((round, acknowledged));
            return false;
        }
        let missing = &(&acknowledged - &self.lost) - &self.durable(writer);
        let problem = format_args!("an exact read at writer {writer} misses {missing:?}");
        self.require(Property::Exact, missing.is_empty(), problem);
        self.count("exact read");
        true
    }
}
