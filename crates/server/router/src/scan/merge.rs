//! The k-way merge of a scan's shards into messages.
//!
//! Each message is built on a blocking thread, which is released before the message is sent.
//! Waiting for a slow client or another node therefore holds no thread.

use std::cmp::Ordering;
use std::collections::{BTreeSet, BinaryHeap};
use std::sync::Arc;
use std::time::Duration;

use quorate_proto::limits::{SCAN_BYTES_MAX, SCAN_MESSAGE_BYTES_MAX, SCAN_TIME_MAX};
use quorate_proto::v1::{Failure, Reason, Receipt, ScanResponse, ScanRow, SessionToken};
use quorate_raft::GroupId;
use quorate_util::time_slice::TimeSlice;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use super::plan::ScanPlan;
use super::route::ScanRoute;
use super::source::{NextRow, RowSource};
use crate::context::{RequestContext, read_timeout};
use crate::metrics::ShedReason;
use crate::node_context::NodeContext;
use crate::outcome::retry_after;
use crate::routing::{RETRY_DELAY, wait_for_route};
use crate::slow_readers::pin_must_give_way;

/// The approximate encoded size of a row, excluding its key and value.
const ROW_OVERHEAD: usize = 40;
/// The number of rows after which a scan yields its thread, even if the message is not full.
const STEP_ROWS: usize = 4_096;
/// The number of rows from which a page is bulk work, which gives way to other requests.
const BULK_ROWS: u64 = 2_048;
/// How many keys that were absent at its cut end a page, even one without rows. A snapshot scan
/// thus advances however many keys were created or deleted.
const PASSED_KEYS_MAX: u64 = 16_384;
/// How long before the deadline a page ends, so that its last message arrives in time.
const TIME_TO_END: Duration = Duration::from_millis(50);

/// The head of a source in the merge.
struct MergeHead {
    row: ScanRow,
    /// Whether the row has only a key, which advances the scan and is not returned.
    is_passed: bool,
    source: usize,
    reverse: bool,
}

impl Ord for MergeHead {
    fn cmp(&self, other: &Self) -> Ordering {
        // `BinaryHeap` is a max-heap, so a forward scan inverts the order.
        let by_key = self.row.key.cmp(&other.row.key);
        if self.reverse { by_key } else { by_key.reverse() }
    }
}

impl PartialOrd for MergeHead {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for MergeHead {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for MergeHead {}

/// A scan in progress. It holds its pins for at most [`SCAN_TIME_MAX`], however slow the client is.
pub(super) struct ScanMerge {
    node_ctx: Arc<NodeContext>,
    context: RequestContext,
    plan: ScanPlan,
    route: ScanRoute,
    /// The shards of the current key range.
    sources: Vec<RowSource>,
    /// The receipts of earlier key ranges.
    earlier_receipts: Vec<Receipt>,
    responses: mpsc::Sender<ScanResponse>,
    /// When the page ends, if it has rows.
    page_until: Instant,
    /// When the scan fails, if the page has no rows.
    pinned_until: Instant,
    heap: BinaryHeap<MergeHead>,
    /// The sources whose next row is not in the heap.
    behind: Vec<usize>,
    response: ScanResponse,
    response_bytes: usize,
    count: u64,
    passed: u64,
    bytes: u64,
}

/// Why the merge released its thread.
enum MergeStep {
    /// The message is full.
    Full,
    /// This source must receive more rows from its node.
    Receive(usize),
    /// All sources have ended, and another key range follows.
    NextRange,
    /// The merge yields to other scans.
    Yield,
    /// The page is complete. `at_end` is set if it is the last.
    End { at_end: bool },
}

impl ScanMerge {
    pub(super) fn new(
        node_ctx: Arc<NodeContext>,
        context: RequestContext,
        plan: ScanPlan,
        sources: Vec<RowSource>,
        responses: mpsc::Sender<ScanResponse>,
        route: ScanRoute,
    ) -> Self {
        let pinned_until = context.deadline.min(Instant::now() + SCAN_TIME_MAX);
        let in_time = context.deadline.checked_sub(TIME_TO_END);
        Self {
            page_until: pinned_until.min(in_time.unwrap_or(context.deadline)),
            pinned_until,
            heap: BinaryHeap::with_capacity(sources.len()),
            behind: (0..sources.len()).collect(),
            response: ScanResponse::default(),
            response_bytes: 0,
            count: 0,
            passed: 0,
            bytes: 0,
            node_ctx,
            context,
            plan,
            sources,
            responses,
            route,
            earlier_receipts: Vec::new(),
        }
    }

    /// Sends all messages except the last, releases the pins, and returns the last message, or
    /// `None` if the client has disconnected.
    pub(super) async fn run(self) -> Result<Option<ScanResponse>, Failure> {
        let (deadline, responses) = (self.context.deadline, self.responses.clone());
        tokio::select! {
            ended = timeout_at(deadline, self.messages()) => {
                ended.unwrap_or_else(|_| Err(read_timeout("the disk")))
            }
            () = responses.closed() => Ok(None),
        }
    }

    async fn messages(mut self) -> Result<Option<ScanResponse>, Failure> {
        while !self.responses.is_closed() {
            let deadline = if self.has_advanced() { self.page_until } else { self.pinned_until };
            let thread = self.node_ctx.scan_threads.take(self.context.principal, 1);
            let Ok(thread) = timeout_at(deadline, thread).await else {
                self.node_ctx.metrics.shed.record(ShedReason::ScanThreads);
                let message = "too many scans are in progress; retry later";
                let overloaded = Failure::of(Reason::Overloaded, message);
                return self.end_early(retry_after(overloaded, 1_000));
            };
            let stepped = thread.run(move || (self.step(), self)).await;
            let (step, merge) =
                stepped.ok_or_else(|| Failure::of(Reason::Internal, "the scan was stopped"))?;
            self = merge;
            match step? {
                MergeStep::Full => {
                    let slot = timeout_at(self.page_until, self.responses.clone().reserve_owned());
                    let slot = tokio::select! {
                        biased;
                        slot = slot => slot,
                        // Pins retain old rows in the deltas, which would now throttle writes. The
                        // message has rows, so every page makes progress.
                        () = self.node_ctx.budget.wait_until_half_used() => {
                            return self.finish(false).map(Some);
                        }
                        () = pin_must_give_way(&self.node_ctx.disk) => {
                            return self.finish(false).map(Some);
                        }
                    };
                    match slot {
                        Ok(Ok(slot)) => drop(slot.send(self.take_message())),
                        Ok(Err(_)) => return Ok(None),
                        Err(_) => return self.finish(false).map(Some),
                    }
                }
                MergeStep::Receive(source) => {
                    match timeout_at(deadline, self.sources[source].receive()).await {
                        Ok(received) => received?,
                        Err(_) => return self.end_early(read_timeout("another node's rows")),
                    }
                }
                MergeStep::NextRange => match timeout_at(deadline, self.open_next()).await {
                    Ok(Ok(())) => {}
                    Ok(Err(failure)) => return self.end_early(failure),
                    Err(_) => return self.end_early(read_timeout("the next shard")),
                },
                MergeStep::Yield => {}
                MergeStep::End { at_end } => return self.finish(at_end).map(Some),
            }
        }
        Ok(None)
    }

    /// Releases the current sources and opens the next key range.
    async fn open_next(&mut self) -> Result<(), Failure> {
        for source in self.sources.drain(..) {
            self.earlier_receipts.extend(source.receipts().first().cloned());
        }
        // Each key range gets the full time to find its leaders.
        let context = RequestContext { started: Instant::now(), ..self.context.clone() };
        self.sources = match self.route.open_next(&context, &self.plan).await {
            Err(failure) if failure.reason() == Reason::WrongShard && !self.has_advanced() => {
                self.earlier_receipts.clear();
                wait_for_route(&self.node_ctx, GroupId(failure.shard), RETRY_DELAY).await;
                self.route.open_first(&context, &self.plan).await?
            }
            opened => opened?,
        };
        self.behind = (0..self.sources.len()).collect();
        Ok(())
    }

    /// Continues until it has to wait for something other than the disk.
    fn step(&mut self) -> Result<MergeStep, Failure> {
        let (reverse, mut slice) = (self.plan.reverse, TimeSlice::begin());
        for _ in 0..STEP_ROWS {
            if self.count >= BULK_ROWS {
                slice.yield_if_over();
            }
            // The next row is known only when the heap has a row from every source.
            while let Some(&source) = self.behind.last() {
                match self.sources[source].next(&self.node_ctx, self.plan.keys_only)? {
                    NextRow::Row(row) => {
                        self.heap.push(MergeHead { row, is_passed: false, source, reverse });
                    }
                    NextRow::Passed(key) => {
                        let row = ScanRow { key, ..ScanRow::default() };
                        self.heap.push(MergeHead { row, is_passed: true, source, reverse });
                    }
                    NextRow::Pending => return Ok(MergeStep::Receive(source)),
                    NextRow::Truncated => {
                        return Ok(MergeStep::End { at_end: self.plan.rows_left == 0 });
                    }
                    NextRow::End => {}
                }
                self.behind.pop();
            }
            if self.plan.rows_left == 0 || self.heap.is_empty() && !self.route.has_next() {
                return Ok(MergeStep::End { at_end: true });
            }
            if self.has_advanced() && self.over_a_cap() {
                return Ok(MergeStep::End { at_end: false });
            }
            let Some(head) = self.heap.peek() else { return Ok(MergeStep::NextRange) };
            let row_bytes = head.row.key.len() + head.row.value.len() + ROW_OVERHEAD;
            if self.response_bytes > 0 && self.response_bytes + row_bytes > SCAN_MESSAGE_BYTES_MAX {
                return Ok(MergeStep::Full);
            }
            let Some(MergeHead { row, is_passed, source, .. }) = self.heap.pop() else { continue };
            self.behind.push(source);
            self.plan.token.last_key = row.key.clone();
            if is_passed {
                self.passed += 1;
                continue;
            }
            self.plan.rows_left -= 1;
            self.count += 1;
            self.bytes += row_bytes as u64;
            if !self.plan.count_only {
                self.response_bytes += row_bytes;
                self.response.rows.push(row);
            }
        }
        Ok(MergeStep::Yield)
    }

    /// Whether the next page would begin after this one.
    fn has_advanced(&self) -> bool {
        self.count > 0 || self.passed > 0
    }

    fn over_a_cap(&self) -> bool {
        // Counting sends nothing, so bytes do not bound it.
        let sent = !self.plan.count_only && self.bytes >= SCAN_BYTES_MAX;
        sent || self.count >= self.plan.page_rows
            || self.passed >= PASSED_KEYS_MAX
            || Instant::now() >= self.page_until
    }

    fn take_message(&mut self) -> ScanResponse {
        self.response_bytes = 0;
        let mut message = std::mem::take(&mut self.response);
        // The node that merges a forwarded scan may end its page first.
        if self.route.is_forwarded() {
            message.receipts = self.receipts();
        }
        message
    }

    /// Ends a scan that cannot continue: with a short page if it has rows, otherwise with
    /// `failure`.
    fn end_early(&mut self, failure: Failure) -> Result<Option<ScanResponse>, Failure> {
        if self.has_advanced() { self.finish(false).map(Some) } else { Err(failure) }
    }

    fn finish(&mut self, at_end: bool) -> Result<ScanResponse, Failure> {
        let mut response = std::mem::take(&mut self.response);
        response.count = self.count;
        if !at_end {
            self.plan.token.rows_left = self.plan.rows_left;
            response.next_page_token = self.plan.token.encode();
        }
        response.receipts = self.receipts();
        let mut token = SessionToken::default();
        for receipt in &response.receipts {
            let part = self.node_ctx.token(receipt);
            if token.cluster_id.is_empty() {
                token = part;
            } else if token.merge(&part).is_err() {
                let message = "the nodes that answered are in different histories";
                return Err(Failure::of(Reason::Internal, message));
            }
        }
        response.token = Some(token);
        Ok(response)
    }

    /// One receipt per shard. A remote receipt arrives with the first message, so before any row is
    /// merged.
    fn receipts(&self) -> Vec<Receipt> {
        let mut seen = BTreeSet::new();
        let all =
            self.earlier_receipts.iter().chain(self.sources.iter().flat_map(RowSource::receipts));
        all.filter(|receipt| seen.insert(receipt.shard)).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn heads_come_in_the_order_of_the_scan() {
        let keys = |reverse| {
            let mut heap: BinaryHeap<MergeHead> = [b"b", b"a", b"c"]
                .into_iter()
                .map(|key| MergeHead {
                    row: ScanRow { key: Bytes::from_static(key), ..ScanRow::default() },
                    is_passed: false,
                    source: 0,
                    reverse,
                })
                .collect();
            std::iter::from_fn(move || heap.pop().map(|head| head.row.key)).collect::<Vec<_>>()
        };
        assert_eq!(keys(false), ["a", "b", "c"]);
        assert_eq!(keys(true), ["c", "b", "a"]);
    }
}
