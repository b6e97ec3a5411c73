//! The thread that serves followers which are behind the log in memory.
//!
//! A snapshot of a large shard takes longer than that log lasts under load, so snapshots alone
//! would never bring a follower back. While a member lags, the leader of such a shard therefore
//! moves the entries that it compacts to a [`Backlog`]. When the core requests a snapshot, this
//! thread sends the member those entries instead, or passes the request on if some are missing.
//!
//! The entries are committed, and travel as ordinary appends of the core's term and session. The
//! core sees the responses, and resumes replication once the member has reached its log. Nothing
//! here is durable or affects what is committed, and every failure leads to a snapshot.

mod feed;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_raft::{Entry, GroupId, Index, ReplicaId, Term};
use quorate_storage::{Backlog, Disk, StorageError};
use tokio::sync::mpsc;
use tracing::{info, warn};

use self::feed::{Feed, FeedStatus};
use crate::Outbox;
use crate::mailbox::combiner::Combiner;
use crate::mailbox::inbox::{Inbox, Weighted};
use crate::mailbox::input::Input;
use crate::metrics::EngineMetrics;
use crate::replica::handle::Shards;
use crate::replica::lagging::{CatchUpInput, Compacted};
use crate::replica::snapshots::SnapshotRequest;

/// The limit on all backlogs of a node.
const NODE_BYTES_MAX: u64 = 4 << 30;
/// The limit on one backlog, as a multiple of its shard's size. Beyond it a snapshot is cheaper.
const SHARD_FACTOR_MAX: u64 = 2;
/// Backlogs give way once less than this multiple of the disk's reserve is free.
const RESERVE_FACTOR_MIN: u64 = 2;
/// How often timeouts and free space are checked while there is a backlog.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Weighted for CatchUpInput {
    fn weight(&self) -> usize {
        match self {
            Self::Compacted(compacted) => {
                compacted.entries.iter().map(Entry::bytes).sum::<u64>() as usize
            }
            _ => 1,
        }
    }
}

/// A leader's backlog and the members that need it.
pub(crate) struct GroupBacklog {
    term: Term,
    backlog: Backlog,
    /// The index after which each lagging member needs entries.
    positions: BTreeMap<ReplicaId, Index>,
    feeds: BTreeMap<ReplicaId, Feed>,
}

impl GroupBacklog {
    /// Removes the entries that no member needs, and returns whether any member needs more. One
    /// that is before the start needs a snapshot anyway.
    fn trim(&mut self, end: Index) -> bool {
        let useful = self.backlog.start()..end;
        let needed = self.positions.values().filter(|index| useful.contains(index)).min();
        needed.map(|index| self.backlog.trim(*index)).is_some()
    }
}

pub(crate) struct CatchUpThread {
    pub(crate) inbox: Arc<Inbox<CatchUpInput>>,
    pub(crate) data_dir: PathBuf,
    pub(crate) disk: Arc<Disk>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) loops: Vec<Arc<Combiner>>,
    pub(crate) outbox: Arc<dyn Outbox>,
    pub(crate) snapshots: mpsc::Sender<SnapshotRequest>,
    pub(crate) metrics: Arc<EngineMetrics>,
    pub(crate) groups: BTreeMap<GroupId, GroupBacklog>,
}

impl CatchUpThread {
    /// Runs until stopped.
    pub(crate) fn run(mut self) {
        if let Err(error) = Backlog::remove_all(&self.data_dir) {
            warn!(%error, "backlog: the files of the last run were not removed");
        }
        let mut inputs = Vec::new();
        loop {
            let idle = Duration::from_secs(3600);
            let timeout = if self.groups.is_empty() { idle } else { POLL_INTERVAL };
            self.inbox.drain(&mut inputs, timeout);
            for input in inputs.drain(..) {
                if matches!(input, CatchUpInput::Stop) {
                    return;
                }
                self.handle(input);
            }
            self.advance(Instant::now());
        }
    }

    fn handle(&mut self, input: CatchUpInput) {
        match input {
            CatchUpInput::Compacted(compacted) => self.keep(compacted),
            CatchUpInput::Release(group) => self.release(group),
            CatchUpInput::Behind { request, position } => self.begin(request, position),
            CatchUpInput::Reply { group, from, session, result } => {
                let Some(kept) = self.groups.get_mut(&group) else { return };
                let feed = kept.feeds.get_mut(&from);
                if let Some(feed) = feed.filter(|feed| feed.request.send.session == session) {
                    feed.on_reply(result, Instant::now());
                    kept.positions.insert(from, feed.position());
                }
            }
            CatchUpInput::Stop => unreachable!("the thread ends before it handles a stop"),
        }
    }

    /// Appends compacted entries to their group's backlog, if a member can use them.
    fn keep(&mut self, compacted: Compacted) {
        let Compacted { group, term, prev, entries, positions, shard_bytes } = compacted;
        let is_other = |kept: &GroupBacklog| kept.term != term || kept.backlog.end() != prev;
        if self.groups.get(&group).is_some_and(is_other) {
            self.release(group);
        }
        let kept = self.groups.entry(group).or_insert_with(|| GroupBacklog {
            term,
            backlog: Backlog::new(&self.data_dir, group, prev),
            positions: BTreeMap::new(),
            feeds: BTreeMap::new(),
        });
        kept.positions = positions;
        // A feed may have found its member further behind than the core assumes.
        kept.positions.extend(kept.feeds.iter().map(|(member, feed)| (*member, feed.position())));
        if !kept.trim(entries.last().map_or(prev.index, |entry| entry.index)) {
            return self.release(group);
        }
        let before = kept.backlog.bytes();
        let added: u64 = entries.iter().map(Entry::bytes).sum();
        let all: u64 = self.groups.values().map(|kept| kept.backlog.bytes()).sum();
        if before + added > shard_bytes * SHARD_FACTOR_MAX {
            self.abandon(group, "it has reached twice the size of the shard");
        } else if all + added > NODE_BYTES_MAX {
            self.abandon(group, "the backlogs of this node have reached 4 GiB");
        } else if !self.has_space_for(added) {
            self.abandon(group, "less than twice the disk's reserve would be free");
        } else if let Some(kept) = self.groups.get_mut(&group)
            && let Err(error) = kept.backlog.append(&entries)
        {
            self.abandon(group, &error.to_string());
        }
    }

    fn has_space_for(&self, bytes: u64) -> bool {
        let space = self.disk.space();
        space.is_none_or(|space| space.free >= space.reserve() * RESERVE_FACTOR_MIN + bytes)
    }

    /// Starts to feed a member that has the log through `position`, or requests a snapshot.
    fn begin(&mut self, request: SnapshotRequest, position: Index) {
        let (shard, to) = (request.group.0, request.send.to);
        // The core has given up on any earlier request for this member.
        if let Some(kept) = self.groups.get_mut(&request.group) {
            kept.feeds.remove(&to.id);
        }
        let has_entries = |kept: &&mut GroupBacklog| {
            let (start, end) = (kept.backlog.start(), kept.backlog.end().index);
            kept.term == request.send.term && (start..end).contains(&position)
        };
        match self.groups.get_mut(&request.group).filter(has_entries) {
            Some(kept) => {
                info!(shard, peer = to.node.0, index = position.0, "backlog: sending");
                kept.positions.insert(to.id, position);
                kept.feeds.insert(to.id, Feed::new(request, position, Instant::now()));
            }
            None => self.request_snapshot(request),
        }
    }

    /// Sends what is due, and removes what is no longer needed.
    fn advance(&mut self, now: Instant) {
        for group in self.groups.keys().copied().collect::<Vec<_>>() {
            if !self.has_space_for(0) {
                self.abandon(group, "less than twice the disk's reserve is free");
            } else if let Err(error) = self.advance_group(group, now) {
                self.abandon(group, &error.to_string());
            }
        }
        let all: u64 = self.groups.values().map(|kept| kept.backlog.bytes()).sum();
        self.metrics.backlog_bytes.set(all as i64);
    }

    fn advance_group(&mut self, group: GroupId, now: Instant) -> Result<(), StorageError> {
        let Some(kept) = self.groups.get_mut(&group) else { return Ok(()) };
        let (mut send, mut ended) = (Vec::new(), Vec::new());
        for (member, feed) in &mut kept.feeds {
            match feed.advance(&kept.backlog, now, &mut send)? {
                FeedStatus::Sending => {}
                status => ended.push((*member, status)),
            }
        }
        let ended = ended.into_iter();
        let ended: Vec<_> =
            ended.filter_map(|(id, status)| Some((kept.feeds.remove(&id)?, status))).collect();
        let is_needed = kept.trim(kept.backlog.end().index);
        let bytes = kept.backlog.bytes();
        self.metrics.backlog_appends.inc_by(send.len() as u64);
        self.outbox.send_all(&mut send);
        for (feed, status) in ended {
            match status {
                FeedStatus::Missing => self.request_snapshot(feed.request),
                _ => self.hand_back(&feed.request),
            }
        }
        if is_needed {
            self.publish(group, bytes);
        } else {
            self.release(group);
        }
        Ok(())
    }

    /// Drops a backlog that a member still needs.
    fn abandon(&mut self, group: GroupId, why: &str) {
        warn!(shard = group.0, why, "backlog: dropped; a lagging replica will need a snapshot");
        self.release(group);
    }

    fn release(&mut self, group: GroupId) {
        if let Some(kept) = self.groups.remove(&group) {
            kept.feeds.values().for_each(|feed| self.hand_back(&feed.request));
            self.publish(group, 0);
        }
    }

    fn publish(&self, group: GroupId, bytes: u64) {
        if let Some(shard) = self.shards.get(group) {
            shard.stats.backlog_bytes.store(bytes, Ordering::Relaxed);
        }
    }

    fn request_snapshot(&self, request: SnapshotRequest) {
        if let Err(full) = self.snapshots.try_send(request) {
            self.hand_back(&full.into_inner());
        }
    }

    /// Reports that no snapshot was sent. The core repeats its request if the member is still
    /// behind its log.
    fn hand_back(&self, request: &SnapshotRequest) {
        let (group, to, session) = (request.group, request.send.to.id, request.send.session);
        let event_loop = &self.loops[group.0 as usize % self.loops.len()];
        event_loop.complete(Input::SnapshotSent { group, to, session, ok: false });
    }
}
