//! Linearizable reads without a log write (ReadIndex, Raft thesis §6.4): batched rounds at the
//! leader, forwarded requests at followers.

use crate::message::ReadRequest;
use crate::output::ReadId;
use crate::types::{Index, Replica, Ticks};

/// A reader that waits for a read index at the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ReadWaiter {
    /// A local caller.
    Local(ReadId),
    /// A follower that forwards the reads of its callers.
    Remote(Replica, ReadRequest),
}

/// The round that is being confirmed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct ReadRound {
    round: u64,
    /// The commit index when the round began. It covers every write acknowledged before the readers
    /// arrived.
    index: Index,
    readers: Vec<ReadWaiter>,
}

/// The leader's reads. At most one round is being confirmed; a reader that arrives meanwhile waits
/// for the next one, because acknowledgements already in flight may be older than the reader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ReadRounds {
    waiting: Vec<ReadWaiter>,
    running: Option<ReadRound>,
}

impl ReadRounds {
    /// The number of readers, in the running round and waiting for the next.
    pub(crate) fn len(&self) -> usize {
        self.waiting.len() + self.running.as_ref().map_or(0, |running| running.readers.len())
    }

    /// Adds a reader. A follower has one request in flight, so only its newest per boot id is kept.
    /// Boot ids are unordered, so the last two seen are kept, which bounds memory by the number of
    /// members.
    pub(crate) fn add(&mut self, reader: ReadWaiter) {
        if let ReadWaiter::Remote(replica, request) = reader {
            let of_replica = |waiting: &ReadWaiter| match waiting {
                ReadWaiter::Remote(from, known) if *from == replica => Some(*known),
                _ => None,
            };
            let same_start = |waiting: &ReadWaiter| {
                of_replica(waiting).filter(|known| known.boot == request.boot)
            };
            if self.waiting.iter().filter_map(same_start).any(|known| known > request) {
                return;
            }
            self.waiting.retain(|waiting| same_start(waiting).is_none());
            if self.waiting.iter().filter_map(of_replica).count() >= 2 {
                let oldest = self.waiting.iter().position(|waiting| of_replica(waiting).is_some());
                oldest.map(|oldest| self.waiting.remove(oldest));
            }
        }
        self.waiting.push(reader);
    }

    /// Whether a new round should begin.
    pub(crate) fn is_due(&self) -> bool {
        self.running.is_none() && !self.waiting.is_empty()
    }

    /// Begins a round for all waiting readers.
    pub(crate) fn begin(&mut self, round: u64, index: Index) {
        assert!(
            self.is_due(),
            "round {round} begins while another is running, or without a reader"
        );
        self.running = Some(ReadRound { round, index, readers: std::mem::take(&mut self.waiting) });
    }

    /// The round that is being confirmed.
    pub(crate) fn running(&self) -> Option<u64> {
        self.running.as_ref().map(|running| running.round)
    }

    /// Ends the running round as confirmed; returns its index and its readers.
    pub(crate) fn confirm(&mut self) -> Option<(Index, Vec<ReadWaiter>)> {
        self.running.take().map(|running| (running.index, running.readers))
    }

    /// Removes and returns all readers.
    pub(crate) fn drop_all(&mut self) -> Vec<ReadWaiter> {
        let mut readers = self.running.take().map_or_else(Vec::new, |running| running.readers);
        readers.append(&mut self.waiting);
        readers
    }
}

/// A forwarded request and the counters of all its attempts. Its readers arrived before the first
/// attempt, so a response to any attempt serves them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct InflightRequest {
    first: u64,
    last: u64,
    retry_at: Ticks,
    /// Whether all readers accept a lease read.
    lease: bool,
    readers: Vec<ReadId>,
}

/// A follower's reads: one request to the leader at a time; later reads wait for the next.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ForwardedReads {
    waiting: Vec<ReadId>,
    /// Whether any waiting reader needs a quorum round.
    needs_round: bool,
    inflight: Option<InflightRequest>,
}

impl ForwardedReads {
    pub(crate) fn len(&self) -> usize {
        self.waiting.len() + self.inflight.as_ref().map_or(0, |inflight| inflight.readers.len())
    }

    /// Adds a reader. `lease` is whether it accepts a lease read.
    pub(crate) fn add(&mut self, reader: ReadId, lease: bool) {
        self.waiting.push(reader);
        self.needs_round |= !lease;
    }

    /// Whether a new request should be sent for the waiting reads.
    pub(crate) fn is_due(&self) -> bool {
        self.inflight.is_none() && !self.waiting.is_empty()
    }

    /// When the request in flight is sent again.
    pub(crate) fn retry_at(&self) -> Option<Ticks> {
        self.inflight.as_ref().map(|inflight| inflight.retry_at)
    }

    /// Records a new request or a retry, sent with a fresh `counter`. Returns whether it accepts a
    /// lease read.
    pub(crate) fn on_sent(&mut self, counter: u64, retry_at: Ticks) -> bool {
        match &mut self.inflight {
            Some(inflight) => {
                inflight.last = counter;
                inflight.retry_at = retry_at;
                inflight.lease
            }
            None => {
                let readers = std::mem::take(&mut self.waiting);
                let lease = !std::mem::take(&mut self.needs_round);
                self.inflight = Some(InflightRequest {
                    first: counter,
                    last: counter,
                    retry_at,
                    lease,
                    readers,
                });
                lease
            }
        }
    }

    /// Takes the readers that a response serves; none if the response is stale.
    pub(crate) fn on_response(&mut self, counter: u64) -> Vec<ReadId> {
        let inflight =
            self.inflight.take_if(|inflight| (inflight.first..=inflight.last).contains(&counter));
        inflight.map_or_else(Vec::new, |inflight| inflight.readers)
    }

    /// Removes and returns all readers.
    pub(crate) fn drop_all(&mut self) -> Vec<ReadId> {
        let mut readers = self.inflight.take().map_or_else(Vec::new, |inflight| inflight.readers);
        readers.append(&mut self.waiting);
        readers
    }
}
