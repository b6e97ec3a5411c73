//! The inputs of a scan's merge: a pinned local shard, or a stream from another node.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use quorate_multiraft::Shard;
use quorate_proto::code::code_name;
use quorate_proto::v1::{Failure, Reason, Receipt, ScanResponse, ScanRow};
use quorate_state_machine::Record;
use quorate_storage::{RowKey, Scan};
use tokio::sync::OwnedSemaphorePermit;

use crate::context::ResponseStream;
use crate::node_context::NodeContext;
use crate::read::storage_failure;

/// One shard's rows, in the order of the scan.
pub(crate) enum RowSource {
    /// A shard of this node, pinned.
    Local { shard: Arc<Shard>, rows: Box<Scan>, receipt: Receipt },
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
    /// The scan's permit for remote streams.
    _permit: Option<Arc<OwnedSemaphorePermit>>,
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
                Some(Ok((key, record))) => row(shard, &key, record, keys_only).map(NextRow::Row),
                Some(Err(error)) => Err(storage_failure(node_ctx, shard, &error)),
            },
            Self::Remote(remote) => Ok(match (remote.buffer.pop(), remote.rest) {
                (Some(row), _) => NextRow::Row(row),
                (None, RemoteState::Streaming) => NextRow::Pending,
                (None, RemoteState::Truncated) => NextRow::Truncated,
                (None, RemoteState::Exhausted) => NextRow::End,
            }),
        }
    }

    /// The receipts known so far.
    pub(crate) fn receipts(&self) -> &[Receipt] {
        match self {
            Self::Local { receipt, .. } => std::slice::from_ref(receipt),
            Self::Remote(remote) => &remote.receipts,
        }
    }

    /// Waits for the next message of a remote scan.
    pub(crate) async fn receive(&mut self) -> Result<(), Failure> {
        match self {
            Self::Local { .. } => Ok(()),
            Self::Remote(remote) => remote.receive().await,
        }
    }
}

impl RemoteScan {
    /// Wraps the response stream of a forwarded scan.
    pub(crate) fn new(
        responses: ResponseStream<ScanResponse>,
        permit: Option<Arc<OwnedSemaphorePermit>>,
    ) -> Self {
        let (buffer, receipts) = (Vec::new(), Vec::new());
        Self { responses, buffer, receipts, rest: RemoteState::Streaming, _permit: permit }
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

fn row(shard: &Shard, key: &RowKey, record: Bytes, keys_only: bool) -> Result<ScanRow, Failure> {
    let record = Record::decode(record).map_err(|damaged| {
        shard.set_damaged(&damaged.to_string());
        Failure::of(Reason::ReplicaDamaged, damaged.to_string())
    })?;
    Ok(ScanRow {
        key: Bytes::copy_from_slice(key.key()),
        value: if keys_only { Bytes::new() } else { record.value },
        revision: record.revision,
        create_revision: record.create_revision,
        log_time: record.log_time,
        expires_at_ms: record.expiry.unwrap_or(0),
    })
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
