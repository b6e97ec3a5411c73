//! The reads and watches of the `watch` workload in the etcd API. Revisions replace log times.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use quorate_checker::coordination::{COMPACTED, Call, Change, Reply, Version, Watch};
use quorate_proto::etcdserverpb::event::EventType;
use quorate_proto::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{
    Event, KeyValue, RangeRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest,
    WatchResponse,
};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status, Streaming};

use super::actor::{Actor, Failed};
use crate::clients::etcd::{Etcd, revision};

/// The keys per page of a list.
const PAGE_KEYS: i64 = 16;

/// The interval of progress requests.
const INTERVAL: Duration = Duration::from_secs(1);

fn range_of(prefix: String) -> (Bytes, Bytes) {
    let mut end = prefix.clone().into_bytes();
    *end.last_mut().expect("a prefix") += 1;
    (prefix.into(), end.into())
}

fn version(actor: &Actor, kv: &KeyValue, is_deleted: bool) -> Version {
    let key = String::from_utf8_lossy(&kv.key).into_owned();
    let value = if is_deleted { None } else { actor.decode(&kv.value) };
    Version { key, time: kv.mod_revision.cast_unsigned(), value }
}

/// Lists all keys as Kubernetes does, with each page from any node. Revision 0 is the current one.
pub(super) async fn list(actor: &Actor, etcd: &Etcd, mut at: u64) -> Result<Reply, Failed> {
    let ((mut key, range_end), mut rows) = (range_of(actor.prefix()), Vec::new());
    let mut total = None;
    loop {
        let (range_end, limit) = (range_end.clone(), PAGE_KEYS);
        let page = RangeRequest { key, range_end, limit, ..RangeRequest::default() };
        let page = etcd.range(RangeRequest { revision: at.cast_signed(), ..page }).await?;
        at = if at == 0 { revision(page.header) } else { at };
        if *total.get_or_insert(page.count) != page.count + rows.len() as i64 {
            actor.report_violation(&format!("the pages at revision {at} have different counts"));
        }
        rows.extend(page.kvs.iter().map(|kv| version(actor, kv, false)));
        match page.kvs.last().filter(|_| page.more) {
            Some(last) => key = [&last.key[..], &[0]].concat().into(),
            None => return Ok(Reply { rows, ..Reply::at(at) }),
        }
    }
}

/// A watcher that resumes on any node after the last revision that it has seen, as etcd's clients
/// do.
pub(super) struct Watcher {
    request: WatchCreateRequest,
    pub progress: u64,
    responses: Option<Streaming<WatchResponse>>,
}

impl Watcher {
    pub(super) fn new(watch: &Watch, progress_notify: bool) -> Watcher {
        let ((key, range_end), prev_kv) = (range_of(watch.prefix.clone()), watch.previous);
        let request =
            WatchCreateRequest { key, range_end, prev_kv, progress_notify, ..Default::default() };
        Watcher { request, progress: watch.after, responses: None }
    }

    pub(super) fn disconnect(&mut self) {
        self.responses = None;
    }

    /// Records the next response, if one arrives soon. Fails only if the watcher was cancelled.
    pub(super) async fn receive(&mut self, actor: &Actor, etcd: &Etcd) -> Result<(), Failed> {
        let Some(responses) = &mut self.responses else {
            let _ = actor.record(Call::Resume, self.open(etcd)).await;
            return Ok(());
        };
        // A node that is cut off sends nothing, not even progress.
        let received = timeout(INTERVAL * 3, responses.message()).await;
        if let Ok(Err(status)) = &received
            && ends_watchers(status)
        {
            actor.report_violation(&format!("the Go client would not resume after: {status}"));
        }
        let Ok(Ok(Some(response))) = received else {
            self.disconnect();
            return Ok(());
        };
        if !response.created || response.canceled {
            let reply = convert(actor, &response);
            self.progress = actor.record(Call::Receive, async { reply }).await?.time;
        }
        Ok(())
    }

    async fn open(&mut self, etcd: &Etcd) -> Result<Reply, Failed> {
        let start_revision = self.progress.cast_signed() + 1;
        let create = RequestUnion::CreateRequest(WatchCreateRequest {
            start_revision,
            ..self.request.clone()
        });
        let polls = stream::repeat(()).then(|()| async {
            sleep(INTERVAL).await;
            RequestUnion::ProgressRequest(WatchProgressRequest {})
        });
        let requests = stream::iter([create]).chain(polls);
        let requests = requests.map(|request| WatchRequest { request_union: Some(request) });
        let mut client = WatchClient::new(etcd.any_node());
        let opened = timeout(INTERVAL, client.watch(requests)).await;
        let opened = opened.map_err(|_| Status::deadline_exceeded("no response"))??;
        self.responses = Some(opened.into_inner());
        Ok(Reply::default())
    }
}

/// Whether a node has ended a stream in a way that the Go client takes as final.
fn ends_watchers(status: &Status) -> bool {
    let is_temporary = matches!(status.code(), Code::Unavailable | Code::Internal);
    let text = status.message().strip_prefix("etcdserver: ");
    text.is_some_and(|text| !is_temporary || text == "no leader")
}

fn convert(actor: &Actor, response: &WatchResponse) -> Result<Reply, Failed> {
    if response.canceled {
        let is_compacted = response.compact_revision > 0;
        let reason = if is_compacted { COMPACTED } else { &response.cancel_reason };
        return Err(Failed { reason: reason.to_owned(), is_unknown: false });
    }
    let mut events: Vec<Change> = response.events.iter().map(|it| change(actor, it)).collect();
    // The checker expects the keys of one revision in order, and etcd follows the operations.
    for same in events.chunk_by_mut(|a, b| a.row.time == b.row.time) {
        same.sort_by(|a, b| a.row.key.cmp(&b.row.key));
    }
    let time = events.last().map_or_else(|| revision(response.header), |it| it.row.time);
    Ok(Reply { events, ..Reply::at(time) })
}

fn change(actor: &Actor, event: &Event) -> Change {
    let is_deleted = event.r#type() == EventType::Delete;
    let row = version(actor, &event.kv.clone().unwrap_or_default(), is_deleted);
    let previous = event.prev_kv.as_ref().and_then(|it| actor.decode(&it.value));
    // Events have no cause, but no writer deletes the keys that have a suffix.
    Change { expired: is_deleted && row.key.len() > actor.key(0).len(), row, previous }
}
