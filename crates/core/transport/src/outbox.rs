//! The send queue of one peer and lane, and the stream through which a connection drains it.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::Stream;
use parking_lot::Mutex;
use quorate_proto::raft::v1 as wire;
use quorate_raft::{Envelope, GroupId, ReplicaId, limit_for};
use tokio::sync::{Notify, mpsc};

use super::lateness::{AckTimer, LaneSample};
use super::{TransportState, convert};

/// The limit on queued control messages per peer, far above kinds × groups. It bounds the replies
/// to a peer that addresses nonexistent replicas.
const SLOTS_MAX: usize = 65_536;

/// The limit on queued gossip messages per peer. More are dropped, which gossip tolerates.
const GOSSIP_MAX: usize = 32;

/// The padding of a probe. With its headers, it exceeds even a jumbo frame.
static PADDING: [u8; 9_000] = [0; 9_000];

/// A replica whose messages were lost.
pub(super) type Destination = (GroupId, ReplicaId);

/// The queueing policy of a lane.
pub(super) trait LaneQueue: Default + Send + 'static {
    /// Queues a message, or drops it and returns `false`. `open` is true if the peer is reachable.
    fn put(&mut self, envelope: Envelope, open: bool, bytes_max: usize) -> bool;
    /// Removes the next frame: up to `bytes_max` (by [`convert::size_bound`]) or one message.
    /// Also returns its size.
    fn take(&mut self, frame: u64, bytes_max: usize) -> (Vec<Envelope>, usize);
    /// Records that the peer has read all frames up to and including `frame`.
    fn acknowledged(&mut self, frame: u64);
    /// Clears the queue after a disconnect. Returns each replica whose messages may be lost, once.
    fn disconnect(&mut self) -> Vec<Destination>;
    /// Returns whether this lane carries announcements.
    fn announces(&self) -> bool;
    fn is_empty(&self) -> bool;
    fn bytes(&self) -> usize;
}

/// The control queue, which keeps only the latest message of each kind between two replicas.
#[derive(Default)]
pub(super) struct LatestQueue {
    slots: BTreeMap<MessageKey, Envelope>,
    /// The last slot sent. The next frame resumes after it, so that busy slots cannot starve
    /// others.
    taken: Option<MessageKey>,
}

/// Group, kind, sender, receiver.
type MessageKey = (GroupId, u8, ReplicaId, ReplicaId);

impl LaneQueue for LatestQueue {
    fn put(&mut self, envelope: Envelope, _open: bool, _bytes_max: usize) -> bool {
        let slot = (envelope.group, envelope.message.kind(), envelope.from.id, envelope.to.id);
        if self.slots.len() >= SLOTS_MAX && !self.slots.contains_key(&slot) {
            return false;
        }
        self.slots.insert(slot, envelope);
        true
    }

    fn take(&mut self, _frame: u64, bytes_max: usize) -> (Vec<Envelope>, usize) {
        let whole: usize = self.slots.values().map(convert::size_bound).sum();
        if whole <= bytes_max {
            self.taken = None;
            return (std::mem::take(&mut self.slots).into_values().collect(), whole);
        }
        let mut frame = Vec::new();
        let mut bytes = 0;
        loop {
            let next = match self.taken {
                Some(taken) => {
                    let after = (std::ops::Bound::Excluded(taken), std::ops::Bound::Unbounded);
                    self.slots.range(after).next().or_else(|| self.slots.iter().next())
                }
                None => self.slots.iter().next(),
            };
            let Some((&slot, envelope)) = next else { return (frame, bytes) };
            let size = convert::size_bound(envelope);
            if bytes + size > bytes_max && !frame.is_empty() {
                return (frame, bytes);
            }
            bytes += size;
            frame.extend(self.slots.remove(&slot));
            self.taken = Some(slot);
        }
    }

    fn acknowledged(&mut self, _frame: u64) {}

    /// Drops queued messages: they are stale. Not reported, because the core expects the loss of
    /// any of these.
    fn disconnect(&mut self) -> Vec<Destination> {
        self.slots.clear();
        Vec::new()
    }

    fn announces(&self) -> bool {
        true
    }

    fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    fn bytes(&self) -> usize {
        self.slots.values().map(convert::size_bound).sum()
    }
}

/// The bulk queue, which is ordered and bounded in bytes. A quarter is reserved for small messages,
/// because a drop costs a probe and a resend whatever its size.
#[derive(Default)]
pub(super) struct FifoQueue {
    queue: VecDeque<(Envelope, usize)>,
    bytes: usize,
    /// The last in-flight frame for each destination replica.
    unacknowledged: BTreeMap<Destination, u64>,
}

impl LaneQueue for FifoQueue {
    fn put(&mut self, envelope: Envelope, open: bool, bytes_max: usize) -> bool {
        let bytes = convert::size_bound(&envelope);
        let room = limit_for(bytes as u64, bytes_max as u64) as usize;
        // An oversized message is admitted to an empty queue, so that it cannot starve.
        if !open || (self.bytes + bytes > room && !self.queue.is_empty()) {
            return false;
        }
        self.bytes += bytes;
        self.queue.push_back((envelope, bytes));
        true
    }

    fn take(&mut self, frame: u64, bytes_max: usize) -> (Vec<Envelope>, usize) {
        let mut taken = Vec::new();
        let mut taken_bytes = 0;
        while let Some((_, bytes)) = self.queue.front() {
            if taken_bytes + bytes > bytes_max && !taken.is_empty() {
                break;
            }
            if let Some((envelope, bytes)) = self.queue.pop_front() {
                taken_bytes += bytes;
                self.bytes -= bytes;
                self.unacknowledged.insert((envelope.group, envelope.to.id), frame);
                taken.push(envelope);
            }
        }
        (taken, taken_bytes)
    }

    fn acknowledged(&mut self, frame: u64) {
        self.unacknowledged.retain(|_, last| *last > frame);
    }

    fn disconnect(&mut self) -> Vec<Destination> {
        for (envelope, _) in self.queue.drain(..) {
            self.unacknowledged.insert((envelope.group, envelope.to.id), 0);
        }
        self.bytes = 0;
        std::mem::take(&mut self.unacknowledged).into_keys().collect()
    }

    fn announces(&self) -> bool {
        false
    }

    fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    fn bytes(&self) -> usize {
        self.bytes
    }
}

/// A queue, and the state of the connection that drains it.
pub(super) struct Outbox<Q> {
    inner: Mutex<OutboxState<Q>>,
    /// Notified by each acknowledgement and disconnect.
    progress: Notify,
    /// Notified when messages wait for a connection.
    demand: Notify,
    queue_bytes_max: usize,
    frame_bytes_max: usize,
}

#[derive(Default)]
struct OutboxState<Q> {
    queue: Q,
    /// Identifies the current connection. Streams of older generations end.
    generation: u64,
    /// Whether the current connection has completed its handshake.
    open: bool,
    /// Whether messages may wait for a connection, because the peer is known to be reachable.
    on_standby: bool,
    /// Whether to send a frame for the sake of its log position.
    frame_due: bool,
    /// Whether to send a frame with [`PADDING`].
    padding_due: bool,
    /// Wakes the connection when it is idle.
    waker: Option<Waker>,
    /// Whether to send an announcement, even if no message is queued.
    announcement_due: bool,
    /// Gossip for the next frame.
    gossip: Vec<wire::GossipMessage>,
    /// Frames sent on the current connection.
    frames: u64,
    acknowledged: u64,
    /// When the wait for the next acknowledgement began.
    waiting_since: Option<Instant>,
    timer: AckTimer,
    counts: OutboxCounts,
}

/// Totals since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct OutboxCounts {
    pub messages: u64,
    pub frames: u64,
    pub dropped: u64,
}

impl<Q: LaneQueue> OutboxState<Q> {
    fn has_frame(&self) -> bool {
        self.announcement_due || self.frame_due || self.has_demand() || !self.gossip.is_empty()
    }

    /// Whether something waits that is worth a connection.
    fn has_demand(&self) -> bool {
        self.padding_due || !self.queue.is_empty()
    }
}

impl<Q: LaneQueue> Outbox<Q> {
    pub fn new(queue_bytes_max: usize, frame_bytes_max: usize) -> Self {
        let (inner, progress) = (Mutex::new(OutboxState::default()), Notify::new());
        Self { inner, progress, demand: Notify::new(), queue_bytes_max, frame_bytes_max }
    }

    /// Queues a message without waking the connection. Returns `false` if it was dropped.
    pub fn put(&self, envelope: Envelope) -> bool {
        let mut inner = self.inner.lock();
        let open = inner.open || inner.on_standby;
        let taken = inner.queue.put(envelope, open, self.queue_bytes_max);
        inner.counts.dropped += u64::from(!taken);
        taken
    }

    /// Wakes the connection if there is something to send.
    pub fn wake(&self) {
        let waker = {
            let mut inner = self.inner.lock();
            if !inner.open && inner.has_demand() {
                self.demand.notify_one();
            }
            if inner.open && inner.has_frame() { inner.waker.take() } else { None }
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Sets whether messages may wait for a connection.
    pub fn set_standby(&self, on_standby: bool) {
        self.inner.lock().on_standby = on_standby;
    }

    /// Waits until a message or a probe is queued.
    pub async fn demanded(&self) {
        while !self.inner.lock().has_demand() {
            self.demand.notified().await;
        }
    }

    /// Sends a frame, even if no message is queued.
    pub fn request_frame(&self) {
        self.inner.lock().frame_due = true;
        self.wake();
    }

    /// Sends a frame that is larger than a packet, unless as many bytes are in flight.
    pub fn request_padding(&self) {
        {
            let mut inner = self.inner.lock();
            let is_needed = inner.timer.in_flight() < PADDING.len() as u64;
            inner.padding_due = is_needed && (inner.open || inner.on_standby);
        }
        self.wake();
    }

    /// Sends an announcement, even if no message is queued.
    pub fn request_announcement(&self) {
        {
            let mut inner = self.inner.lock();
            // A new connection starts with an announcement anyway.
            inner.announcement_due = inner.open;
        }
        self.wake();
    }

    /// Sends a gossip message. Returns `false` if it was dropped.
    pub fn send_gossip(&self, message: wire::GossipMessage) -> bool {
        {
            let mut inner = self.inner.lock();
            if !inner.open || inner.gossip.len() >= GOSSIP_MAX {
                return false;
            }
            inner.gossip.push(message);
        }
        self.wake();
        true
    }

    /// Registers a new connection and returns its generation. Frames wait for [`Self::open`].
    pub fn begin(&self) -> u64 {
        let mut inner = self.inner.lock();
        inner.generation += 1;
        inner.open = false;
        inner.announcement_due = false;
        inner.frames = 0;
        inner.acknowledged = 0;
        inner.waiting_since = None;
        inner.timer.clear();
        inner.generation
    }

    /// Starts sending frames, after a successful handshake.
    pub fn open(&self) {
        {
            let mut inner = self.inner.lock();
            inner.open = true;
            inner.announcement_due = inner.queue.announces();
        }
        self.wake();
    }

    /// Clears the queue after a disconnect or a failed attempt, and returns the affected replicas.
    pub fn disconnect(&self) -> Vec<Destination> {
        let (waker, lost) = {
            let mut inner = self.inner.lock();
            inner.generation += 1;
            inner.open = false;
            inner.waiting_since = None;
            inner.padding_due = false;
            inner.timer.clear();
            inner.gossip.clear();
            (inner.waker.take(), inner.queue.disconnect())
        };
        self.progress.notify_waiters();
        // Wake the old stream, so that it ends.
        if let Some(waker) = waker {
            waker.wake();
        }
        lost
    }

    /// Records that the peer has read this connection's frames up to and including `frame`.
    ///
    /// # Errors
    /// That frame was never sent.
    pub fn acknowledge(&self, frame: u64) -> Result<(), String> {
        let mut inner = self.inner.lock();
        if frame > inner.frames {
            return Err(format!(
                "the peer acknowledged frame {frame}, but only {} were sent",
                inner.frames
            ));
        }
        if frame > inner.acknowledged {
            let (count, now) = (frame - inner.acknowledged, Instant::now());
            inner.timer.acknowledged(count as usize, now);
            inner.acknowledged = frame;
            inner.queue.acknowledged(frame);
            inner.waiting_since = (frame < inner.frames).then_some(now);
            self.progress.notify_waiters();
        }
        Ok(())
    }

    /// Waits until the frames sent so far and the next pending one are acknowledged, or the
    /// connection closes.
    pub async fn flushed(&self) {
        let (generation, last) = {
            let inner = self.inner.lock();
            (inner.generation, inner.frames + u64::from(inner.has_frame()))
        };
        loop {
            let progress = self.progress.notified();
            tokio::pin!(progress);
            // Register before checking, so that no notification is missed.
            progress.as_mut().enable();
            {
                let inner = self.inner.lock();
                let is_this = inner.open && inner.generation == generation;
                if !is_this || inner.acknowledged >= last {
                    return;
                }
            }
            progress.await;
        }
    }

    /// Returns how long the next acknowledgement has been outstanding.
    pub fn silent_for(&self) -> Option<Duration> {
        self.inner.lock().waiting_since.map(|since| since.elapsed())
    }

    /// Returns the size of the oldest unacknowledged frame, or 0.
    pub fn oldest_frame_bytes(&self) -> u64 {
        self.inner.lock().timer.oldest_bytes()
    }

    /// Returns the generation of the open connection, and the delays since the previous call.
    pub fn sample(&self) -> (Option<u64>, LaneSample) {
        let mut inner = self.inner.lock();
        (inner.open.then_some(inner.generation), inner.timer.sample(Instant::now()))
    }

    pub fn counts(&self) -> OutboxCounts {
        self.inner.lock().counts
    }

    pub fn bytes(&self) -> usize {
        self.inner.lock().queue.bytes()
    }

    /// Polls for the next frame of the given connection generation.
    fn poll_frame(&self, generation: u64, cx: &Context<'_>) -> Poll<Option<OutgoingFrame>> {
        let mut inner = self.inner.lock();
        if inner.generation != generation {
            return Poll::Ready(None);
        }
        if !inner.open || !inner.has_frame() {
            match &mut inner.waker {
                Some(waker) => waker.clone_from(cx.waker()),
                none => *none = Some(cx.waker().clone()),
            }
            return Poll::Pending;
        }
        let announces = std::mem::take(&mut inner.announcement_due);
        inner.frame_due = false;
        let gossip = std::mem::take(&mut inner.gossip);
        inner.frames += 1;
        let number = inner.frames;
        let (messages, bytes) = inner.queue.take(number, self.frame_bytes_max);
        inner.counts.frames += 1;
        inner.counts.messages += messages.len() as u64;
        let padding = if std::mem::take(&mut inner.padding_due) { &PADDING[..] } else { &[] };
        let now = Instant::now();
        inner.timer.sent((bytes + padding.len()) as u64, now);
        inner.waiting_since.get_or_insert(now);
        Poll::Ready(Some(OutgoingFrame { number, messages, gossip, announces, padding }))
    }
}

/// A frame, taken from the outbox.
struct OutgoingFrame {
    number: u64,
    messages: Vec<Envelope>,
    gossip: Vec<wire::GossipMessage>,
    /// Whether the frame includes the list of live processes.
    announces: bool,
    padding: &'static [u8],
}

/// A link's request stream: the handshake, then frames from the outbox. It is polled only when
/// HTTP/2 has capacity, so any backlog stays in the bounded outbox.
pub(super) struct FrameStream<Q> {
    outbox: Arc<Outbox<Q>>,
    generation: u64,
    /// Yields the Hello and the proof. Frames follow once its sender is dropped.
    opening: Option<mpsc::Receiver<wire::link_request::Content>>,
    shared: Arc<TransportState>,
    /// Makes the next announcement.
    announce: Box<dyn FnMut() -> wire::LiveProcesses + Send>,
}

impl<Q: LaneQueue> FrameStream<Q> {
    pub fn new(
        outbox: Arc<Outbox<Q>>,
        generation: u64,
        opening: mpsc::Receiver<wire::link_request::Content>,
        shared: Arc<TransportState>,
        announce: impl FnMut() -> wire::LiveProcesses + Send + 'static,
    ) -> Self {
        Self { outbox, generation, opening: Some(opening), shared, announce: Box::new(announce) }
    }
}

impl<Q: LaneQueue> Stream for FrameStream<Q> {
    type Item = wire::LinkRequest;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        use wire::link_request::Content;
        let request = |content| wire::LinkRequest { content: Some(content) };
        if let Some(opening) = &mut self.opening {
            match opening.poll_recv(cx) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Some(content)) => return Poll::Ready(Some(request(content))),
                Poll::Ready(None) => self.opening = None,
            }
        }
        self.outbox.poll_frame(self.generation, cx).map(|frame| {
            frame.map(|OutgoingFrame { number, messages, gossip, announces, padding }| {
                // Read after taking the messages, so that it covers the syncs that they depend on.
                let log_sequence = self.shared.inbound.log_sequence();
                let live = announces.then(&mut self.announce);
                // Convert outside the lock, so that senders do not wait for it.
                let messages = messages.into_iter().map(convert::to_wire).collect();
                let padding = Bytes::from_static(padding);
                let frame = wire::Frame { number, messages, log_sequence, live, gossip, padding };
                request(Content::Frame(frame))
            })
        })
    }
}
