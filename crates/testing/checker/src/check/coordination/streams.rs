//! Replays each watch onto the cut at which it started, and compares that copy with later cuts.

use std::collections::BTreeMap;

use super::audit::{Audit, Op};
use crate::coordination::{Call, Change, Reply, Version, Watch};

/// One watch, through all its resumptions.
pub(super) struct Stream<'h> {
    /// The operation that started it.
    pub start: &'h Op<'h>,
    watch: &'h Watch,
    progress: u64,
    /// The versions of each key, in time order.
    copy: BTreeMap<&'h str, Vec<&'h Version>>,
    /// The events in order, each with its operation.
    pub events: Vec<(&'h Change, &'h Op<'h>)>,
}

impl<'h> Stream<'h> {
    fn new(start: &'h Op<'h>, watch: &'h Watch, base: &'h Reply) -> Stream<'h> {
        let rows = base.rows.iter().filter(|row| row.key.starts_with(&watch.prefix));
        let copy = rows.map(|row| (row.key.as_str(), vec![row])).collect();
        Stream { start, watch, progress: watch.after, copy, events: Vec::new() }
    }

    /// Whether the watch claims to have sent any change of this key at this time.
    pub(super) fn covers(&self, key: &str, time: u64) -> bool {
        self.watch.after < time && time <= self.progress && key.starts_with(&self.watch.prefix)
    }

    /// Returns the copy's version of a key at a cut, unless the key is absent.
    pub(super) fn get(&self, key: &str, cut: u64) -> Option<&'h Version> {
        let versions = self.copy.get(key)?;
        let last = versions[..versions.partition_point(|it| it.time <= cut)].last();
        last.copied().filter(|it| it.value.is_some())
    }

    /// Returns the anomaly, if `row` may not be the next event.
    fn misplaced(&self, row: &Version) -> Option<&'static str> {
        let versions = self.copy.get(row.key.as_str()).map_or(&[][..], Vec::as_slice);
        let last = self.events.last().filter(|_| self.watch.ordered).map(|(it, _)| &it.row);
        let follows = |it: &Version| (it.time, &it.key) > (row.time, &row.key);
        if !row.key.starts_with(&self.watch.prefix) {
            Some("unwatched key")
        } else if versions.binary_search_by_key(&row.time, |it| it.time).is_ok() {
            Some("duplicate event")
        } else if row.time <= self.progress {
            Some("event behind progress")
        } else if versions.last().copied().into_iter().chain(last).any(follows) {
            Some("reordered event")
        } else {
            None
        }
    }

    fn receive(&mut self, op: &'h Op<'h>, reply: &'h Reply, audit: &mut Audit) {
        for change @ Change { row, .. } in &reply.events {
            if let Some(anomaly) = self.misplaced(row) {
                let what = format!("{row} arrived with the progress at {}", self.progress);
                audit.report(anomaly, &what, &[self.start, op]);
                continue;
            }
            let previous = self.get(&row.key, row.time).and_then(|it| it.value);
            let deletes_nothing = previous.is_none() && row.value.is_none();
            if deletes_nothing || change.previous != previous.filter(|_| self.watch.previous) {
                let what = format!("{row} does not follow the watcher's value {previous:?}");
                audit.report("gap", &what, &[self.start, op]);
            }
            self.copy.entry(&row.key).or_default().push(row);
            self.events.push((change, op));
        }
        if reply.time < self.progress {
            audit.report("progress went back", &format!("it was {}", self.progress), &[op]);
        }
        self.progress = self.progress.max(reply.time);
    }

    /// Compares the copy with a read at a cut. Returns `false` if the watch does not cover the cut.
    fn compare(&self, read: &Op, cut: &Reply, audit: &mut Audit) -> bool {
        let keys = cut.rows.iter().map(|row| row.key.as_str()).chain(self.copy.keys().copied());
        let mut keys = keys.filter(|key| self.covers(key, cut.time)).peekable();
        let is_covered = keys.peek().is_some();
        if let Some(key) = keys.find(|key| self.get(key, cut.time) != cut.row(key)) {
            let [copied, found] = [self.get(key, cut.time), cut.row(key)]
                .map(|row| row.map_or_else(|| format!("no {key}"), Version::to_string));
            let what = format!("the watcher has {copied}, but the cut has {found}");
            audit.report("copy differs", &what, &[self.start, read]);
        }
        is_covered
    }
}

pub(super) fn check<'h>(ops: &'h [Op<'h>], audit: &mut Audit) -> Vec<Stream<'h>> {
    let reads = ops.iter().filter_map(|op| op.snapshot().map(|it| (it.time, (op, it))));
    let reads: BTreeMap<u64, (&Op, &Reply)> = reads.collect();
    let (mut streams, mut open, mut resumes) = (Vec::new(), BTreeMap::new(), 0);
    for (op, reply) in ops.iter().filter_map(|op| Some((op, op.reply?))) {
        match op.call {
            Call::Watch(watch) => {
                streams.extend(open.remove(&op.process));
                if let Some((_, base)) = reads.get(&watch.after) {
                    open.insert(op.process, Stream::new(op, watch, base));
                } else {
                    audit.undecided.push(format!("the cut {} of a watch is not read", watch.after));
                }
            }
            Call::Receive => {
                if let Some(stream) = open.get_mut(&op.process) {
                    stream.receive(op, reply, audit);
                }
            }
            Call::Resume => resumes += 1,
            _ => {}
        }
    }
    streams.extend(open.into_values());
    let mut compared = 0;
    for stream in &streams {
        for (_, (op, reply)) in reads.range(stream.watch.after..=stream.progress) {
            compared += usize::from(stream.compare(op, reply, audit));
        }
    }
    let events = |ordered| {
        streams.iter().filter(|it| it.watch.ordered == ordered).map(|it| it.events.len()).sum()
    };
    audit.require("ordered events", events(true));
    audit.require_of_shards("unordered events", events(false));
    audit.require("resumes", resumes);
    audit.require("copies compared", compared);
    streams
}
