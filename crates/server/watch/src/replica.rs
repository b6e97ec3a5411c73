//! Reads pages of final changes from this node's replicas.

use std::sync::Arc;
use std::time::Duration;

use quorate_admission::{Budget, User};
use quorate_multiraft::ReplicaHandle;
use quorate_proto::limits::KEY_BYTES_MAX;
use quorate_proto::raft::v1::ReadChangesRequest;
use quorate_proto::span::KeyRange;
use quorate_proto::v1::{Failure, Reason, ScanRow, StoredValue, WatchEvent};
use quorate_raft::{GroupId, Index};
use quorate_router::context::RequestContext;
use quorate_router::cut;
use quorate_router::node_context::NodeContext;
use quorate_router::read::{damaged_failure, from_disk, is_current, storage_failure};
use quorate_state_machine::history::{ChangeEvent, ChangePosition, HistoryError, read_changes};
use quorate_state_machine::{ApplyError, LogTime};
use tokio::time::{Instant, timeout_at};

use crate::page::{Event, PAGE_BYTES_MAX, PAGE_BYTES_MIN, Page, Position};

/// How long a read waits for a change.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// How many bytes of other keys' changes one read passes over.
const SKIPPED_BYTES_MAX: usize = 1 << 20;

const FEED_THREADS: u64 = 8;
/// Few, so that watches that are far behind leave the CPU to writers.
const CATCH_UP_THREADS: u64 = 2;

pub(crate) struct LocalReplicas {
    node_ctx: Arc<NodeContext>,
    feed_threads: Budget,
    catch_up_threads: Budget,
}

impl LocalReplicas {
    pub fn new(node_ctx: Arc<NodeContext>) -> Self {
        let [feed_threads, catch_up_threads] = [FEED_THREADS, CATCH_UP_THREADS].map(Budget::new);
        Self { node_ctx, feed_threads, catch_up_threads }
    }

    /// Reads a page, which is empty if nothing becomes final within [`POLL_TIMEOUT`]. Any failure
    /// but COMPACTED concerns only this replica.
    pub async fn read(&self, request: &ReadChangesRequest, user: User) -> Result<Page, Failure> {
        let deadline = Instant::now() + POLL_TIMEOUT;
        let shard = self.current_replica(request.shard, deadline).await?;
        let from = request.from.clone().map(Position::from);
        loop {
            let watermark = shard.watermark();
            let resolved = watermark.resolved_time(b"", b"");
            if watermark.history.recording {
                let Some(from) = &from else { return Ok(Page::empty(Position::after(resolved.0))) };
                if from.time <= resolved.0 {
                    return self.read_rows(&shard, request, user, from.clone(), resolved).await;
                }
            }
            if watermark.sealed {
                return Err(unavailable(shard.group, "is sealed"));
            }
            let next_entry = shard.applied_index.wait(Index(watermark.index + 1));
            if Instant::now() >= deadline || timeout_at(deadline, next_entry).await.is_err() {
                let from = from.filter(|_| watermark.history.recording);
                return from.map(Page::empty).ok_or_else(|| not_recording(shard.group));
            }
        }
    }

    async fn current_replica(
        &self,
        id: u64,
        deadline: Instant,
    ) -> Result<Arc<ReplicaHandle>, Failure> {
        let shard = self.node_ctx.engine.shards().get(GroupId(id));
        let shard = shard.filter(|it| it.is_serving() && !it.leadership().is_outside_group());
        let shard =
            shard.ok_or_else(|| unavailable(GroupId(id), "has no serving replica on this node"))?;
        if is_current(&self.node_ctx, &shard, deadline).await {
            return Ok(shard);
        }
        Err(unavailable(GroupId(id), "has a stale replica on this node"))
    }

    async fn read_rows(
        &self,
        shard: &Arc<ReplicaHandle>,
        request: &ReadChangesRequest,
        user: User,
        from: Position,
        resolved: LogTime,
    ) -> Result<Page, Failure> {
        let threads = if request.catch_up { &self.catch_up_threads } else { &self.feed_threads };
        let keys = KeyRange { start: request.start.clone(), end: request.end.clone() };
        let bytes_max = (request.bytes_max as usize).clamp(PAGE_BYTES_MIN, PAGE_BYTES_MAX);
        let (replica, wanted) = (shard.clone(), LogTime(from.time.saturating_sub(1)));
        let read = move || read_page(&replica, &keys, from, resolved, bytes_max);
        let context = RequestContext { principal: user, ..RequestContext::internal() };
        from_disk(&context, threads, read).await?.map_err(|error| match error {
            HistoryError::NotRecording => not_recording(shard.group),
            HistoryError::Compacted { point } => cut::compacted(shard.group, wanted, point),
            HistoryError::Failed(ApplyError::Storage(error)) => {
                storage_failure(&self.node_ctx, shard, &error)
            }
            HistoryError::Failed(error) => {
                shard.set_damaged(&error.to_string());
                damaged_failure(shard)
            }
        })
    }
}

/// Blocks on the disk.
fn read_page(
    shard: &ReplicaHandle,
    keys: &KeyRange,
    mut from: Position,
    resolved: LogTime,
    bytes_max: usize,
) -> Result<Page, HistoryError> {
    let (pin, keyspace) = (shard.reader.pin_internal(), shard.span.keyspace());
    for _ in 0..SKIPPED_BYTES_MAX / bytes_max {
        let rows = read_changes(&pin, keyspace, &last_read(&from), resolved, bytes_max)?;
        let events = rows.events.into_iter().map(event).collect();
        let mut page = Page { events, next: first_unread(rows.next) };
        page.end_at_whole_time(&from);
        page.events.retain(|event| keys.contains(event.key()));
        if !rows.more || !page.events.is_empty() {
            return Ok(page);
        }
        from = page.next;
    }
    Ok(Page::empty(from))
}

/// Returns the greatest position before `next` that a change can have.
fn last_read(next: &Position) -> ChangePosition {
    let mut key = next.key.to_vec();
    match key.pop() {
        None => return ChangePosition::after(LogTime(next.time.saturating_sub(1))),
        Some(0) => key.truncate(KEY_BYTES_MAX),
        Some(byte) => {
            key.push(byte - 1);
            key.resize(KEY_BYTES_MAX, u8::MAX);
        }
    }
    ChangePosition { time: LogTime(next.time), key: Some(key.into()) }
}

fn first_unread(last: ChangePosition) -> Position {
    match last.key {
        Some(key) => Position { time: last.time.0, key: [&key[..], &[0]].concat().into() },
        None => Position::after(last.time.0),
    }
}

fn event(change: ChangeEvent) -> WatchEvent {
    let ChangeEvent { key, time, revision, cause, record, previous, .. } = change;
    let deleted = record.is_none();
    let row = match record {
        Some(record) => record.into_row(key),
        None => ScanRow { key, revision, log_time: time.0, ..ScanRow::default() },
    };
    let previous = previous.map(|record| StoredValue {
        value: record.value,
        value_omitted: false,
        revision: record.revision,
        create_revision: record.create_revision,
        log_time: record.log_time,
    });
    WatchEvent { row: Some(row), deleted, cause: cause.into(), previous }
}

/// Only the map can end a watch with NOT_RECORDING, because a shard follows it with a delay.
fn not_recording(shard: GroupId) -> Failure {
    unavailable(shard, "is not recording changes yet")
}

pub(crate) fn unavailable(GroupId(shard): GroupId, problem: &str) -> Failure {
    Failure { shard, ..Failure::of(Reason::NoLeader, format!("shard {shard} {problem}")) }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn both_forms_of_a_position_divide_the_keys_alike() {
        let longest = vec![u8::MAX; KEY_BYTES_MAX];
        let keys = [&b"\0"[..], b"a", b"a\0", b"a\xff\xff", b"b", &longest];
        let keys = keys.map(Bytes::copy_from_slice);
        let row = |key: &Bytes| ChangePosition { time: LogTime(7), key: Some(key.clone()) };
        for bound in &keys {
            let last = last_read(&Position { time: 7, key: bound.clone() });
            assert!(keys.iter().all(|key| (row(key) > last) == (key >= bound)));
            assert!(last_read(&first_unread(row(bound))) == row(bound));
        }
        assert_eq!(first_unread(last_read(&Position::at(7))), Position::at(7));
    }
}
