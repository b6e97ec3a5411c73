//! Flow control for sending a backlog to one member.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use quorate_raft::{AppendResult, Entry, Envelope, Index, LogId, Message, NodeId, Timing};
use quorate_storage::{Backlog, StorageError};
use quorate_util::time_limit::transfer_time;

use crate::clock::Clock;
use crate::replica::snapshots::SnapshotRequest;

/// The appends in flight, once the member has accepted one.
const WINDOW: usize = 4;
/// The first wait for a response, doubled at each retry. It is short because a member drops
/// appends while its log is full.
const TIMEOUT_MIN: Duration = Duration::from_millis(200);
/// The longest wait. Once a slow link would have carried an append too, the core decides whether
/// the member is still there.
const TIMEOUT_MAX: Duration = Duration::from_millis(1600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FeedStatus {
    Sending,
    /// The member has the whole backlog, or does not respond.
    Ended,
    /// The member lacks entries from before the backlog.
    Missing,
}

/// The transfer of a backlog to one member, in place of the snapshot that the core requested.
#[derive(Debug)]
pub(super) struct Feed {
    pub(super) request: SnapshotRequest,
    position: Index,
    /// The previous index and the last entry of each append in flight.
    inflight: VecDeque<(Index, LogId)>,
    /// The index that an empty append has asked about.
    asked: Option<Index>,
    /// The size of the largest append so far.
    append_bytes: u64,
    progressed_at: Instant,
    /// Whether only one append may be in flight.
    is_probing: bool,
    timeout: Duration,
    deadline: Instant,
}

impl Feed {
    pub(super) fn new(request: SnapshotRequest, position: Index, now: Instant) -> Feed {
        let (inflight, timeout) = (VecDeque::new(), TIMEOUT_MIN);
        Feed {
            request,
            position,
            inflight,
            asked: None,
            append_bytes: 0,
            progressed_at: now,
            is_probing: true,
            timeout,
            deadline: now + timeout,
        }
    }

    /// The index through which the member is believed to have the log.
    pub(super) fn position(&self) -> Index {
        self.position
    }

    pub(super) fn on_reply(&mut self, result: AppendResult, now: Instant) {
        match result {
            AppendResult::Accepted { last } if last > self.position => {
                self.inflight.retain(|(_, through)| through.index > last);
                (self.asked, self.progressed_at) = (None, now);
                (self.position, self.is_probing) = (last, false);
                (self.timeout, self.deadline) = (TIMEOUT_MIN, now + TIMEOUT_MIN);
            }
            AppendResult::Rejected { prev, hint }
                if self.inflight.front().is_some_and(|(first, _)| *first == prev)
                    && prev <= self.position =>
            {
                self.position = hint.index.min(prev.prev());
                self.probe(now);
            }
            AppendResult::Rejected { prev, .. } if self.asked == Some(prev) => self.probe(now),
            // A response is stale, or follows a dropped append, which the timeout detects.
            AppendResult::Accepted { .. } | AppendResult::Rejected { .. } => {}
        }
    }

    fn probe(&mut self, now: Instant) {
        self.inflight.clear();
        self.asked = None;
        (self.is_probing, self.deadline) = (true, now + self.timeout);
    }

    /// Adds the appends that are due to `send`.
    pub(super) fn advance(
        &mut self,
        backlog: &Backlog,
        now: Instant,
        send: &mut Vec<(NodeId, Envelope)>,
    ) -> Result<FeedStatus, StorageError> {
        let (end, is_overdue) = (backlog.end().index, now >= self.deadline);
        let is_silent = self.timeout >= TIMEOUT_MAX
            && now >= self.progressed_at + transfer_time(self.append_bytes);
        if self.position >= end || (is_overdue && is_silent) {
            return Ok(FeedStatus::Ended);
        }
        if is_overdue {
            self.timeout = TIMEOUT_MAX.min(self.timeout * 2);
            self.deadline = now + self.timeout;
            // The entries may still be under way. An empty append queues behind them, and is
            // rejected only if they were lost.
            if let Some(&(_, last)) = self.inflight.back() {
                self.asked = Some(last.index);
                send.push(self.append(last, Vec::new()));
            }
        }
        while self.inflight.len() < if self.is_probing { 1 } else { WINDOW } {
            let sent = self.inflight.back().map_or(self.position, |(_, last)| last.index);
            if sent >= end {
                break;
            }
            let Some((prev, entries)) = backlog.read_after(sent)? else {
                return Ok(FeedStatus::Missing);
            };
            self.inflight.push_back((prev.index, entries.last().map_or(prev, Entry::id)));
            let bytes: u64 = entries.iter().map(Entry::bytes).sum();
            self.append_bytes = self.append_bytes.max(bytes);
            send.push(self.append(prev, entries));
        }
        Ok(FeedStatus::Sending)
    }

    fn append(&self, prev: LogId, entries: Vec<Entry>) -> (NodeId, Envelope) {
        let commit = entries.last().map_or(prev.index, |entry| entry.index);
        let SnapshotRequest { group, from, send: request } = &self.request;
        // The core orders responses by the echoed time. Round 0 confirms no read.
        let timing = Timing { probe_time: Clock.now(), ..Timing::default() };
        let (to, term, session) = (request.to, request.term, request.session);
        let message = Message::Append { session, prev, commit, entries, timing };
        (to.node, Envelope { group: *group, from: *from, to, term, message })
    }
}
