//! The inputs of a scan's merge: a pinned local shard, or a stream from another node.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use quorate_admission::Permit;
use quorate_multiraft::ReplicaHandle;
use quorate_proto::code::code_name;
use quorate_proto::v1::{Failure, Reason, Receipt, ScanResponse, ScanRow};
use quorate_state_machine::history::PastScan;
use quorate_state_machine::{ApplyError, Record, StoredRecord};
use quorate_storage::{RowKey, Scan, ScanPin};

use super::page_token::PageToken;
use super::pin::PinShare;
use crate::context::ResponseStream;
use crate::node_context::NodeContext;
use crate::read::read_failure;

/// One shard's rows, in the order of the scan.
pub(crate) enum RowSource {
    /// A shard of this node, pinned.
    Local { shard: Arc<ReplicaHandle>, rows: Box<Scan>, receipt: Receipt, _share: PinShare },
    /// A shard of this node, at the cut in its receipt.
    Past {
        shard: Arc<ReplicaHandle>,
        rows: Box<PastScan<ScanPin>>,
        receipt: Receipt,
        _share: PinShare,
    },
    /// A shard that another node reads.
    Remote(RemoteScan),
}

/// The rows of a shard on another node.
pub(crate) struct RemoteScan {
    responses: ResponseStream<ScanResponse>,
    /// Received rows in reverse order, so that the next one can be popped.
    buffer: Vec<ScanRow>,
    receipts: Vec<Receipt>,
    rest: RemoteState,
    /// Where a truncated page of a snapshot ended, which can be beyond its last row.
    passed: Option<Bytes>,
    /// The scan's permit for remote streams.
    _permit: Option<Arc<Permit>>,
}

/// What follows the buffered rows.
#[derive(Clone, Copy)]
enum RemoteState {
    Streaming,
    /// The node ended its page early: it has more rows.
    Truncated,
    Exhausted,
}

pub(crate) enum NextRow {
    Row(ScanRow),
    /// A snapshot has no further row up to this key.
    Passed(Bytes),
    /// The next row has yet to arrive from another node.
    Pending,
    /// More rows exist, but the remote page has ended.
    Truncated,
    End,
}

impl RowSource {
    pub(crate) fn next(
        &mut self,
        node_ctx: &NodeContext,
        keys_only: bool,
    ) -> Result<NextRow, Failure> {
        match self {
            Self::Local { shard, rows, .. } => match rows.next() {
                None => Ok(NextRow::End),
                Some(Ok(row)) => {
                    decode(row).and_then(|it| to_row(rows.pin(), shard, it, keys_only))
                }
                Some(Err(error)) => Err(error.into()),
            }
            .map_err(|error| read_failure(node_ctx, shard, &error)),
            Self::Past { shard, rows, .. } => match rows.next() {
                None => Ok(NextRow::End),
                Some(Ok((key, None))) => Ok(NextRow::Passed(key)),
                Some(Ok((key, Some(it)))) => to_row(rows.rows(), shard, (key, it), keys_only),
                Some(Err(error)) => Err(error),
            }
            .map_err(|error| read_failure(node_ctx, shard, &error)),
            Self::Remote(remote) => Ok(match (remote.buffer.pop(), remote.rest) {
                (Some(row), _) => NextRow::Row(row),
                (None, RemoteState::Streaming) => NextRow::Pending,
                (None, RemoteState::Truncated) => {
                    remote.passed.take().map_or(NextRow::Truncated, NextRow::Passed)
                }
                (None, RemoteState::Exhausted) => NextRow::End,
            }),
        }
    }

    /// The receipts known so far.
    pub(crate) fn receipts(&self) -> &[Receipt] {
        match self {
            Self::Local { receipt, .. } | Self::Past { receipt, .. } => {
                std::slice::from_ref(receipt)
            }
            Self::Remote(remote) => &remote.receipts,
        }
    }

    /// Waits for the next message of a remote scan.
    pub(crate) async fn receive(&mut self) -> Result<(), Failure> {
        match self {
            Self::Local { .. } | Self::Past { .. } => Ok(()),
            Self::Remote(remote) => remote.receive().await,
        }
    }
}

impl RemoteScan {
    /// Wraps the response stream of a forwarded scan.
    pub(crate) fn new(
        responses: ResponseStream<ScanResponse>,
        permit: Option<Arc<Permit>>,
    ) -> Self {
        let (buffer, receipts) = (Vec::new(), Vec::new());
        Self {
            responses,
            buffer,
            receipts,
            rest: RemoteState::Streaming,
            passed: None,
            _permit: permit,
        }
    }

    async fn receive(&mut self) -> Result<(), Failure> {
        let lost = |why: String| {
            Failure::of(Reason::NoLeader, format!("the scan of a remote shard failed: {why}"))
        };
        match self.responses.next().await {
            Some(Ok(response)) => {
                self.buffer.extend(response.rows.into_iter().rev());
                self.receipts.extend(response.receipts);
                if response.token.is_some() {
                    let whole = response.next_page_token.is_empty();
                    self.rest = if whole { RemoteState::Exhausted } else { RemoteState::Truncated };
                    let next = PageToken::decode(&response.next_page_token).ok();
                    self.passed = next.filter(|next| next.at != 0).map(|next| next.last_key);
                }
                Ok(())
            }
            Some(Err(status)) => Err(Failure::from_details(status.details())
                .map_or_else(|| lost(describe(&status)), |(failure, _)| failure)),
            None => Err(lost("the stream ended before its last message".to_owned())),
        }
    }
}

/// The `Display` output of a status would include the `Debug` output of its source.
fn describe(status: &tonic::Status) -> String {
    format!("{} ({})", status.message(), code_name(status.code()))
}

fn to_row(
    pin: &ScanPin,
    shard: &ReplicaHandle,
    (key, stored): (Bytes, StoredRecord),
    keys_only: bool,
) -> Result<NextRow, ApplyError> {
    let record = match keys_only {
        true => Record { value: Bytes::new(), ..stored.unloaded() },
        false => stored.load(shard.span.keyspace(), &key, |it| pin.get_once(it))?,
    };
    Ok(NextRow::Row(record.into_row(key)))
}

fn decode((key, row): (RowKey, Bytes)) -> Result<(Bytes, StoredRecord), ApplyError> {
    Ok((Bytes::copy_from_slice(key.key()), StoredRecord::decode(row)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_broken_stream_is_reported_in_plain_text() {
        let status = tonic::Status::from_error(std::io::Error::other("connection reset").into());
        let mut remote = RemoteScan::new(futures::stream::iter([Err(status)]).boxed(), None);
        let failure = remote.receive().await.unwrap_err();
        assert_eq!(
            failure.message,
            "the scan of a remote shard failed: connection reset (UNKNOWN)"
        );
    }
}
