//! The Watch service: one stream with any number of watchers.
//!
//! A stream runs only while its client reads, and queues at most one page of events. Its watchers
//! take recent events from the listener's feed, and older ones from the change history.

mod cursors;
mod events;
mod feed;
mod history;
mod keys;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::OptionFuture;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};
use quorate_admission::Permit;
use quorate_proto::etcdserverpb::event::EventType;
use quorate_proto::etcdserverpb::watch_create_request::FilterType;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{
    ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse,
};
use quorate_proto::limits::KEY_BYTES_MAX;
use quorate_proto::raft::v1::etcd_command::Action;
use quorate_proto::raft::v1::{EtcdChanges, EtcdState};
use quorate_proto::span::KeyRange;
use quorate_proto::v1::{Failure, Reason};
use quorate_proto::version::SKIP_REVISION_LEVEL;
use quorate_router::context::RequestContext;
use quorate_service::middleware::OngoingPermit;
use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, sleep};
use tonic::{Code, Status};

use crate::access::Incoming;
use crate::keyspace::{Call, Keyspace, Messages, decode};
use crate::ongoing::{REPEAT_DELAY, StreamOrigin, confirmed, wait_for_shard};
use crate::status;
use crate::transfer::Transfer;
use cursors::{Delivery, Work};
use events::{Outgoing, WHOLE_BYTES_MAX, fragment_len};
pub(crate) use feed::Watches;
use feed::{RETRY_DELAY, Subscription};
use history::HistoryPage;
pub(crate) use keys::KeyWatch;

/// The interval of the progress responses to a watcher that asks for them.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The `watch_id` of a response that is for no single watcher.
const NO_WATCHER: i64 = -1;

struct Watcher {
    permit: OngoingPermit<Incoming<WatchRequest>>,
    slot: Permit,
    omits_puts: bool,
    omits_deletes: bool,
    prev_kv: bool,
    fragment: bool,
    progress_notify: bool,
    /// Whether it has had no events since the last progress interval began.
    is_quiet: bool,
}

pub(crate) struct WatchStream {
    keyspace: Arc<Keyspace>,
    watches: Arc<Watches>,
    origin: Arc<StreamOrigin>,
    /// `None` once the client has sent its last request.
    requests: Option<Messages>,
    /// Present from the first watcher on.
    subscription: Option<Subscription>,
    watchers: BTreeMap<i64, Watcher>,
    next_id: i64,
    outbox: VecDeque<Outgoing>,
    /// The memory of the page of history that is being sent.
    held: Option<Permit>,
    /// The rest of a large response.
    sending: Option<BoxStream<'static, Result<Bytes, Failure>>>,
    /// The number of unanswered progress requests, and the revision that their answers must reach.
    progress_due: (usize, u64),
    /// The delay that the principal's byte limit imposes on the next response.
    pause: Option<Duration>,
    ticks: Interval,
    auth_changes: watch::Receiver<()>,
}

impl WatchStream {
    pub fn new(
        keyspace: Arc<Keyspace>,
        watches: Arc<Watches>,
        origin: Arc<StreamOrigin>,
        requests: Messages,
    ) -> Self {
        let mut ticks = interval_at(Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            auth_changes: keyspace.middleware.guard().subscribe(),
            keyspace,
            watches,
            origin,
            requests: Some(requests),
            subscription: None,
            watchers: BTreeMap::new(),
            next_id: 0,
            outbox: VecDeque::new(),
            held: None,
            sending: None,
            progress_due: (0, 0),
            pause: None,
            ticks,
        }
    }

    pub fn responses(self) -> Messages {
        let next = |mut this: Box<Self>| async { Ok(Some((this.next().await?, this))) };
        stream::try_unfold(Box::new(self), next).boxed()
    }

    /// Returns the next response, or the next frame of a large one.
    async fn next(&mut self) -> Result<Bytes, Status> {
        loop {
            if let Some(frames) = &mut self.sending {
                // With this code, the client resumes, and then learns of a compaction.
                let failed = |it| status::unavailable(&it);
                match frames.try_next().await.map_err(failed)? {
                    Some(frame) => return Ok(frame),
                    None => self.sending = None,
                }
            }
            if let Some(pause) = self.pause.take() {
                sleep(pause).await;
            }
            if !self.outbox.is_empty() {
                confirmed(self.keyspace.middleware.guard()).await;
                match self.take_outbox()? {
                    encoded if encoded.is_empty() => continue,
                    encoded => return Ok(encoded),
                }
            }
            self.held = None;
            let Self { requests, subscription, ticks, auth_changes, .. } = self;
            tokio::select! {
                Some(request) = OptionFuture::from(requests.as_mut().map(Messages::try_next)) => {
                    match request? {
                        Some(request) => Box::pin(self.handle(decode(request)?)).await?,
                        None => self.requests = None,
                    }
                }
                Some(()) = OptionFuture::from(subscription.as_ref().map(Subscription::changed)) => {
                    self.collect().await?;
                }
                _ = ticks.tick() => self.report_quiet_watchers()?,
                Ok(()) = auth_changes.changed() => self.authorize_all()?,
            }
        }
    }

    /// Encodes the queued responses together, so that the listener charges them all to its budget
    /// while the client does not read. The gateway needs them one by one.
    fn take_outbox(&mut self) -> Result<Bytes, Status> {
        let mut encoded = Vec::new();
        while let Some(response) = self.outbox.pop_front() {
            // Checked last, so that nothing written after a revocation is sent.
            let is_control = response.head.created || response.head.canceled;
            if is_control || self.authorize(response.head.watch_id, || response.size())? {
                self.watches.metrics.etcd_watch_events.inc_by(response.events.len() as u64);
                if !response.append_whole(&mut encoded) {
                    self.send_in_frames(response);
                }
            }
            let is_full = !self.origin.is_grpc || encoded.len() >= WHOLE_BYTES_MAX;
            if is_full || self.sending.is_some() || self.pause.is_some() {
                break;
            }
        }
        Ok(encoded.into())
    }

    fn send_in_frames(&mut self, response: Outgoing) {
        let (id, Some(subscription)) = (response.head.watch_id, &self.subscription) else { return };
        let source = subscription.source(self.watchers.get(&id).and_then(|it| it.slot.user()));
        let transfer = Transfer { source, rest: None, _held: None, history: None };
        match transfer.frames(response.outline()) {
            Ok(frames) => self.sending = Some(frames),
            Err(failure) => {
                let cancel_reason = refusal(&status::of_failure(&failure));
                self.cancel(id, WatchResponse { cancel_reason, ..WatchResponse::default() });
            }
        }
    }

    /// Returns whether a response may be sent. A watcher that has lost its permission is cancelled.
    fn authorize(&mut self, id: i64, bytes: impl FnOnce() -> usize) -> Result<bool, Status> {
        let Some(watcher) = self.watchers.get(&id) else { return Ok(id == NO_WATCHER) };
        match watcher.permit.check(bytes) {
            Ok(pause) => {
                self.pause = self.pause.max(pause);
                Ok(true)
            }
            Err(failure) if failure.reason() == Reason::PermissionDenied => {
                let cancel_reason = refusal(&status::of_failure(&failure));
                self.cancel(id, WatchResponse { cancel_reason, ..WatchResponse::default() });
                Ok(false)
            }
            // With this code, clients log in again and resume their watchers.
            Err(failure) => Err(status::unavailable(&failure)),
        }
    }

    fn authorize_all(&mut self) -> Result<(), Status> {
        // Nothing is sent meanwhile, and the next tick checks again.
        if !self.keyspace.middleware.guard().is_confirmed() {
            return Ok(());
        }
        let ids: Vec<i64> = self.watchers.keys().copied().collect();
        ids.into_iter().try_for_each(|id| self.authorize(id, || 0).map(drop))
    }

    async fn handle(&mut self, request: WatchRequest) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(create).await?,
            Some(RequestUnion::CancelRequest(cancel)) => {
                self.cancel(cancel.watch_id, WatchResponse::default());
            }
            Some(RequestUnion::ProgressRequest(_)) => self.request_progress().await?,
            None => {}
        }
        Ok(())
    }

    async fn create(&mut self, create: WatchCreateRequest) -> Result<(), Status> {
        // Further bytes change no comparison, and a copy does not keep the request in memory.
        let copy = |key: &[u8]| Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX + 1)]);
        let key = if create.key.is_empty() { Bytes::from_static(&[0]) } else { copy(&create.key) };
        let (keys, range_end) = (KeyRange::of(&key, &create.range_end), copy(&create.range_end));
        let retained = WatchCreateRequest { key, range_end, ..WatchCreateRequest::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(retained)) };
        let (keyspace, watches) = (&self.keyspace, &self.watches);
        let start_revision = &create.start_revision;
        let open = |node_ctx, context| async {
            let call = keyspace.begin(node_ctx, context).await?;
            let slot = watches.reserve(&call.node_ctx, call.context.principal)?;
            let state = Box::pin(starting_state(&call, *start_revision)).await?;
            Ok((state, slot, call.node_ctx, call.id))
        };
        let ((state, slot, node_ctx, id), permit) = loop {
            let (origin, name) = (self.origin.of_message(), keyspace.name.clone());
            let request = Incoming::new(request.clone(), name);
            let admitted = keyspace.middleware.admit_ongoing(origin, request, open).await;
            match admitted.map_err(status::translate) {
                Ok(admitted) => break admitted,
                // The node's storage has failed, so the client should use another.
                Err(status) if keyspace.shards.node_ctx().is_err() => return Err(status),
                // An error would end the stream's other watchers too.
                Err(status) if status.code() == Code::Unavailable => {
                    wait_for_shard(keyspace, REPEAT_DELAY).await;
                }
                Err(status) => return self.refuse(refusal(&status)),
            }
        };
        if self.subscription.as_ref().is_some_and(|it| it.keyspace != id) {
            return Err(Status::unavailable("etcdserver: the keyspace was created again"));
        }
        let subscribe = || watches.subscribe(keyspace, node_ctx, id, &state);
        let header = self.subscription.get_or_insert_with(subscribe).header(state.revision);
        let watch_id = match create.watch_id {
            _ if keys.is_empty() => return self.refuse("mvcc: watcher range is empty".into()),
            0 => self.assign_id(),
            id if id == NO_WATCHER || self.watchers.contains_key(&id) => {
                return self.refuse("mvcc: duplicate watch ID provided on the WatchStream".into());
            }
            id => id,
        };
        let omits = |filter: FilterType| create.filters.contains(&(filter as i32));
        let watcher = Watcher {
            permit,
            slot,
            omits_puts: omits(FilterType::Noput),
            omits_deletes: omits(FilterType::Nodelete),
            prev_kv: create.prev_kv,
            fragment: create.fragment,
            progress_notify: create.progress_notify,
            is_quiet: true,
        };
        self.watchers.insert(watch_id, watcher);
        if create.prev_kv {
            self.subscription.iter().for_each(Subscription::want_previous);
        }
        let created = WatchResponse { header, watch_id, created: true, ..Default::default() };
        self.outbox.push_back(created.into());
        match u64::try_from(create.start_revision) {
            Ok(start) if start == 0 || start >= state.compact_revision => {
                self.subscription.iter().for_each(|it| it.add(watch_id, &keys, start, &state));
            }
            _ => self.cancel_compacted(watch_id, &state),
        }
        Ok(())
    }

    fn assign_id(&mut self) -> i64 {
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    fn header(&self) -> Option<ResponseHeader> {
        let current = self.subscription.as_ref().and_then(|it| it.header(it.revision()));
        Some(current.unwrap_or_default())
    }

    /// Rejects a watcher without ending the stream.
    fn refuse(&mut self, cancel_reason: String) -> Result<(), Status> {
        let (header, watch_id) = (self.header(), NO_WATCHER);
        let ended = WatchResponse { header, watch_id, cancel_reason, ..Default::default() };
        self.outbox.push_back(WatchResponse { created: true, canceled: true, ..ended }.into());
        Ok(())
    }

    /// Removes a watcher, if it exists, and sends `last` with the common fields set.
    fn cancel(&mut self, watch_id: i64, last: WatchResponse) {
        if self.watchers.remove(&watch_id).is_none() {
            return;
        }
        self.subscription.iter().for_each(|it| it.remove(watch_id));
        // Its queued events are dropped, but the client must still learn its id.
        self.outbox.retain(|it| it.head.watch_id != watch_id || it.head.created);
        let last = WatchResponse { header: self.header(), watch_id, canceled: true, ..last };
        self.outbox.push_back(last.into());
    }

    fn cancel_compacted(&mut self, watch_id: i64, state: &EtcdState) {
        self.watches.metrics.etcd_watchers_compacted.inc();
        // Clients take 0 to mean that nothing is compacted.
        let compact_revision = state.compact_revision.max(1).cast_signed();
        self.cancel(watch_id, WatchResponse { compact_revision, ..WatchResponse::default() });
    }

    async fn request_progress(&mut self) -> Result<(), Status> {
        let keyspace = &self.keyspace;
        // The stream outlives its watchers, and with them their checks.
        let viewer = keyspace.middleware.guard().viewer(Some(&self.origin.caller));
        viewer.map_err(|failure| status::unavailable(&failure))?;
        let current = async {
            let call =
                keyspace.begin(keyspace.shards.node_ctx()?, RequestContext::internal()).await?;
            let state = call.state(true).await?;
            Ok((state.revision, call.header(&state)))
        };
        let (revision, header) = current.await.map_err(|it: Failure| status::of_failure(&it))?;
        match &self.subscription {
            Some(subscription) => {
                self.progress_due = (self.progress_due.0 + 1, revision.max(self.progress_due.1));
                subscription.wake();
            }
            None => {
                let progress = WatchResponse { header, watch_id: NO_WATCHER, ..Default::default() };
                self.outbox.push_back(progress.into());
            }
        }
        Ok(())
    }

    /// Queues what the feed has for the watchers, or else a page of the change history.
    async fn collect(&mut self) -> Result<(), Status> {
        let Some(subscription) = &self.subscription else { return Ok(()) };
        subscription.check().map_err(|failure| status::of_failure(&failure))?;
        let Work { deliveries, behind, progress } = subscription.take(self.progress_due.0 > 0);
        let progress = progress.filter(|revision| *revision >= self.progress_due.1);
        let header = progress.and_then(|revision| subscription.header(revision));
        deliveries.into_iter().for_each(|delivery| self.deliver(delivery));
        if header.is_some() {
            let answer = WatchResponse { header, watch_id: NO_WATCHER, ..Default::default() };
            let answers = std::iter::repeat_n(answer, std::mem::take(&mut self.progress_due.0));
            self.outbox.extend(answers.map(Outgoing::from));
        }
        if let Some((id, changes)) = behind {
            Box::pin(self.catch_up(id, changes)).await;
        }
        Ok(())
    }

    async fn catch_up(&mut self, id: i64, changes: EtcdChanges) {
        let Some(subscription) = &self.subscription else { return };
        let watcher = self.watchers.get(&id);
        let user = watcher.and_then(|watcher| watcher.slot.user());
        let changes =
            EtcdChanges { defers_previous: !watcher.is_some_and(|it| it.prev_kv), ..changes };
        match HistoryPage::read(subscription, &self.watches.large_pages, changes, user).await {
            Ok(page) if page.is_compacted => self.cancel_compacted(id, &page.state),
            Ok(HistoryPage { state, events, held, .. }) => {
                subscription.resume(id, Some(&state));
                self.held = held;
                self.deliver(Delivery { id, events, revision: state.revision });
            }
            // The feed reports the failures that last.
            Err(_) => {
                wait_for_shard(&self.keyspace, RETRY_DELAY).await;
                subscription.resume(id, None);
            }
        }
    }

    fn deliver(&mut self, Delivery { id: watch_id, mut events, revision }: Delivery) {
        let (Some(watcher), Some(subscription)) =
            (self.watchers.get_mut(&watch_id), &self.subscription)
        else {
            return;
        };
        events.retain(|event| match event.kind() {
            EventType::Put => !watcher.omits_puts,
            EventType::Delete => !watcher.omits_deletes,
        });
        watcher.is_quiet &= events.is_empty();
        let (header, prev_kv) = (subscription.header(revision), watcher.prev_kv);
        let mut events = events.into_iter();
        while let left @ [_, ..] = events.as_slice() {
            let count = if watcher.fragment { fragment_len(left, prev_kv) } else { left.len() };
            let fragment = count < left.len();
            let head = WatchResponse { header, watch_id, fragment, ..Default::default() };
            let events = events.by_ref().take(count).collect();
            self.outbox.push_back(Outgoing { head, events, prev_kv });
        }
    }

    fn report_quiet_watchers(&mut self) -> Result<(), Status> {
        // This also notices an expired token.
        self.authorize_all()?;
        let Some(subscription) = &self.subscription else { return Ok(()) };
        for (&watch_id, watcher) in self.watchers.iter_mut().filter(|(_, it)| it.progress_notify) {
            if std::mem::replace(&mut watcher.is_quiet, true)
                && let Some(revision) = subscription.progress_of(watch_id)
            {
                let header = subscription.header(revision);
                let progress = WatchResponse { header, watch_id, ..Default::default() };
                self.outbox.push_back(progress.into());
            }
        }
        Ok(())
    }
}

/// Returns the state in which a watcher is created.
///
/// Until its first event, a client that named no revision resumes at the revision of this state.
/// After an import or a promotion, the history lacks that revision, so the keyspace moves past it.
async fn starting_state(call: &Call<'_>, start_revision: i64) -> Result<EtcdState, Failure> {
    let state = call.state(false).await?;
    if start_revision != 0
        || state.compact_revision <= state.revision
        || call.node_ctx.map()?.cluster_version() < SKIP_REVISION_LEVEL
    {
        return Ok(state);
    }
    // A keyspace that accepts no writes can still be watched.
    let _ = call.write(Action::SkipRevision(true)).await;
    call.state(false).await
}

/// Formats a status as Go does, which is the form that clients look for in `cancel_reason`.
fn refusal(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}
