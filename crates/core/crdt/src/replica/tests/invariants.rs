//! The checks after each step and at the end. Others are made where records and messages move.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::v1::{CrdtType, ListKeysRequest};

use super::world::{Promise, Property, World};
use crate::limits::ORIGINS_KEPT;
use crate::oracle::Content;
use crate::replica::Phase;
use crate::{Malformed, MemoryRows, View};

/// Lists the keys that have content, in pages of two.
pub fn list(view: &mut View<'_, &mut MemoryRows>) -> Result<BTreeMap<Bytes, Content>, Malformed> {
    let mut request = ListKeysRequest { entries: 10_000, limit: 2, ..Default::default() };
    let mut contents = BTreeMap::new();
    loop {
        let (values, next_start) = view.list(&request)?;
        contents.extend(values.iter().map(|value| (value.key.clone(), Content::from(value))));
        if next_start.is_empty() {
            contents.retain(|_, content| *content != Content::default());
            return Ok(contents);
        }
        request.start = next_start;
    }
}

impl World {
    /// Returns the oracle's content of every key at a writer.
    pub fn expected(&self, writer: u64) -> &BTreeMap<Bytes, Content> {
        self.hosts[&writer].process.expected.get_or_init(|| {
            let visible = self.visible(writer);
            let all = self.keys.iter().map(|key| (key.clone(), self.oracle.content(key, &visible)));
            all.filter(|(_, content)| *content != Content::default()).collect()
        })
    }

    /// Checks the shard as a whole, and the writer that has just taken a step.
    pub fn check(&self, writer: u64) {
        self.check_pending();
        if self.hosts.get(&writer).is_some_and(|it| it.process.replica.phase() == Phase::Open) {
            self.check_replica(writer);
        }
    }

    fn check_pending(&self) {
        let ledger = &self.latest().ledger;
        for id in &self.pending {
            let dot = self.facts[*id].update.dot;
            let is_skipped = ledger.frontier.contains(dot);
            self.require(Property::A4, !is_skipped, format_args!("{dot} is retired unsettled"));
            let mut holders = self.facts[*id].holders.iter().filter(|it| ledger.is_open(**it));
            let is_held = holders
                .any(|it| self.hosts.get(it).is_some_and(|host| host.disk.journal().contains(id)));
            self.require(Property::A6, is_held, format_args!("no open writer has {dot}"));
        }
    }

    fn check_replica(&self, writer: u64) {
        let (replica, applied) = (self.replica(writer), self.applied(writer));
        let is_current = Arc::ptr_eq(&replica.ledger(), &applied.ledger);
        self.require(Property::A5, is_current, format_args!("writer {writer} has an old ledger"));

        for id in self.hosts[&writer].process.unsynced.iter().flat_map(|(ids, _)| ids) {
            let dot = self.facts[*id].update.dot;
            let is_early = replica.contains(&[dot]) && !applied.ids.contains(id);
            self.require(Property::A1, !is_early, format_args!("{dot} is visible before its sync"));
        }
        if let Some(id) = self.hosts[&writer].disk.journal().last() {
            let (dot, holders) = (self.facts[*id].update.dot, self.facts[*id].holders.len());
            let holds = replica.copies(dot, |_| false) <= holders || !self.pending.contains(id);
            self.require(Property::Copies, holds, format_args!("{dot} has only {holders} copies"));
        }

        let actual = replica.read(&mut self.pin(writer), list).unwrap().value;
        let expected = self.expected(writer);
        let problem = format_args!("writer {writer} lists {actual:?} instead of {expected:?}");
        self.require(Property::A3, actual == *expected, problem);
        if self.schema.crdt_type == CrdtType::Bounded && !self.has_restored {
            let holds = actual.values().all(|it| it.counter.is_none_or(|(value, ..)| value >= 0));
            self.require(Property::Bound, holds, format_args!("writer {writer} has {actual:?}"));
        }
    }

    /// Ends all faults, and checks that everything settles and no garbage remains.
    pub fn converge(&mut self) {
        self.heal();
        self.time_out_rounds();
        self.leader = self.writers().into_iter().find(|it| !self.hosts[it].disk.is_removed);
        self.quiesce();

        let ledger = &self.latest().ledger;
        let is_done = self.pending.is_empty()
            && ledger.frozen.is_empty()
            && ledger.erasing.is_empty()
            && ledger.writers.keys().eq(self.hosts.keys());
        self.require(Property::Progress, is_done, format_args!("{:?}, {ledger:?}", self.pending));
        let origins: Vec<_> = ledger.frontier.dots().map(|dot| dot.origin.writer).collect();
        let is_small = (origins.chunk_by(u64::eq))
            .all(|same| ledger.is_open(same[0]) && same.len() <= 2 * ORIGINS_KEPT);
        self.require(Property::Metadata, is_small, format_args!("origins of {origins:?} remain"));

        for writer in self.writers() {
            let (replica, status) = (self.replica(writer), self.replica(writer).status());
            let is_idle = status.phase == Phase::Open && status.bytes == 0 && replica.is_drained();
            self.require(Property::Progress, is_idle, format_args!("writer {writer}: {status:?}"));
            let cells = self.expected(writer).values().map(|it| it.entries.len().max(1));
            let needed = cells.sum::<usize>() + self.latest().sealed.len();
            let rows = self.latest().rows.len();
            let holds = rows == needed;
            self.require(Property::Metadata, holds, format_args!("{rows} rows for {needed} cells"));
            self.promises.iter().for_each(|promise| self.check_promise(writer, promise));
        }
    }

    fn check_promise(&self, writer: u64, Promise { key, life, threshold, basis }: &Promise) {
        if self.latest().lives.get(key) == life.as_ref() && basis.is_disjoint(&self.lost) {
            let holds = self.verdict(writer, key, threshold).is_some_and(|it| it.reached);
            self.require(Property::Final, holds, format_args!("{threshold:?} is retracted"));
        }
    }

    /// Converges, and fails the test if any check has failed.
    #[track_caller]
    pub fn finish(&mut self) {
        self.converge();
        assert_eq!(self.violation.get(), None);
    }
}
