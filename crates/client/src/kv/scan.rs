//! The `Scan` request. It fetches pages on demand, and resumes a broken stream after its last row.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures::Stream;
use quorate_proto::span::after_prefix;
use quorate_proto::v1::{
    ReadLevel, Reason, Receipt, ScanRequest, ScanResponse, ScanRow, SessionToken,
};
use tonic::{Code, Streaming};

use super::builder::{ReadConsistency, common_methods, read_methods, read_options};
use super::cut::fresh_cut;
use crate::attempt::AttemptError;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::inner::ClientInner;
use crate::retry::{self, Backoff, RetryAction, RetryClass};
use crate::router::Route;
use crate::rpc::{Rpc, is_current};

impl Client {
    /// Reads a range of keys in byte order, across all shards.
    pub fn scan(&self) -> Scan<'_> {
        Scan::new(self)
    }
}

/// A request to read keys in byte order across all shards, created by [`Client::scan`].
///
/// Without [`snapshot`](Self::snapshot) or [`at`](Self::at), each page reads each shard at a single
/// log index, but a later page, or the rest of a resumed page, may see newer data.
#[derive(Debug)]
#[must_use = "a scan is started with `rows`, `count` or `collect`"]
pub struct Scan<'a> {
    client: &'a Arc<ClientInner>,
    request: ScanRequest,
    consistency: ReadConsistency,
    timeout: Option<Duration>,
}

impl<'a> Scan<'a> {
    pub(crate) fn new(client: &'a Client) -> Self {
        Scan {
            client: &client.inner,
            request: ScanRequest {
                keyspace: client.keyspace_name().to_owned(),
                ..ScanRequest::default()
            },
            consistency: ReadConsistency::new(&client.inner),
            timeout: None,
        }
    }

    common_methods!();
    read_methods!();

    /// Scans only keys that begin with this prefix.
    pub fn prefix(mut self, prefix: impl Into<Bytes>) -> Self {
        self.request.prefix = prefix.into();
        self
    }

    /// Sets the inclusive lower bound. Cannot be combined with a prefix.
    pub fn start(mut self, start: impl Into<Bytes>) -> Self {
        self.request.start = start.into();
        self
    }

    /// Sets the exclusive upper bound. Cannot be combined with a prefix.
    pub fn end(mut self, end: impl Into<Bytes>) -> Self {
        self.request.end = end.into();
        self
    }

    /// Returns keys in descending order.
    pub fn reverse(mut self) -> Self {
        self.request.reverse = true;
        self
    }

    /// Omits the values.
    pub fn keys_only(mut self) -> Self {
        self.request.keys_only = true;
        self
    }

    /// Limits the total number of rows. 0 means no limit.
    pub fn limit(mut self, rows: u64) -> Self {
        self.request.limit = rows;
        self
    }

    /// Limits the number of rows per page, which bounds the client's memory use. 0 selects the
    /// node's limit.
    pub fn page_size(mut self, rows: u64) -> Self {
        self.request.page_size = rows;
        self
    }

    /// Returns a cursor over the rows.
    #[must_use]
    pub fn rows(mut self) -> Rows {
        let shard_route = self.consistency.route();
        self.request.read = self.consistency.into_proto(self.client, &self.request.keyspace, None);
        Rows {
            client: Arc::clone(self.client),
            left: (self.request.limit != 0).then_some(self.request.limit),
            is_current: is_current(self.request.read.as_ref()),
            request: self.request,
            timeout: self.timeout,
            shard_route,
            page: None,
            pending: Vec::new().into_iter(),
            last_key: None,
            backoff: Backoff::default(),
            deadline: None,
            last_error: None,
            done: false,
            counted: 0,
            receipts: Vec::new(),
        }
    }

    /// Counts the rows without transferring them.
    ///
    /// # Errors
    /// See [`Rows::next`].
    pub async fn count(self) -> Result<u64> {
        self.count_with_receipts().await.map(|(count, _)| count)
    }

    /// Like [`Scan::count`], but also returns the [receipts](Rows::receipts).
    ///
    /// # Errors
    /// See [`Rows::next`].
    pub async fn count_with_receipts(mut self) -> Result<(u64, Vec<Receipt>)> {
        self.request.count_only = true;
        let mut rows = self.rows();
        while rows.next().await?.is_some() {}
        Ok((rows.counted, rows.receipts))
    }

    /// Reads all rows into memory.
    ///
    /// # Errors
    /// See [`Rows::next`].
    pub async fn collect(self) -> Result<Vec<ScanRow>> {
        let mut rows = self.rows();
        let mut all = Vec::new();
        while let Some(row) = rows.next().await? {
            all.push(row);
        }
        Ok(all)
    }
}

/// A cursor over the rows of a [`Scan`].
#[derive(Debug)]
pub struct Rows {
    client: Arc<ClientInner>,
    /// The request for the next page.
    request: ScanRequest,
    timeout: Option<Duration>,
    /// Whether the rows pass for the current state.
    is_current: bool,
    /// The route of a scan that lies within one shard.
    shard_route: Route,
    page: Option<Streaming<ScanResponse>>,
    pending: std::vec::IntoIter<ScanRow>,
    /// The last key received from the current page.
    last_key: Option<Bytes>,
    /// The number of rows remaining, if there is a limit.
    left: Option<u64>,
    backoff: Backoff,
    /// The deadline for the next message, across pages and retries. Set when the wait begins.
    deadline: Option<Instant>,
    /// The previous attempt's error. It is reported instead of a timeout, because the final attempt
    /// has little time and hides the real cause.
    last_error: Option<AttemptError>,
    done: bool,
    counted: u64,
    receipts: Vec<Receipt>,
}

impl Rows {
    /// Returns the next row, or `None` at the end of the scan.
    ///
    /// # Errors
    /// Fails like any other read. The timeout applies to each message of rows, and yields
    /// [`Error::NotApplied`].
    pub async fn next(&mut self) -> Result<Option<ScanRow>> {
        loop {
            if let Some(row) = self.pending.next() {
                return Ok(Some(row));
            }
            if self.done {
                return Ok(None);
            }
            if self.page.is_none() {
                self.open().await?;
            }
            self.advance().await?;
        }
    }

    /// Returns the receipts of the completed pages: one for each shard that a page read.
    #[must_use]
    pub fn receipts(&self) -> &[Receipt] {
        &self.receipts
    }

    /// Returns the cut of a snapshot scan. A fresh cut is known after the first call to
    /// [`next`](Self::next).
    #[must_use]
    pub fn cut(&self) -> Option<u64> {
        self.request.read.as_ref().map(|read| read.at).filter(|at| *at != 0)
    }

    /// Converts the cursor into a stream, which ends after its first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<ScanRow>> + Send {
        futures::stream::unfold(Some(self), |rows| async {
            let mut rows = rows?;
            match rows.next().await {
                Ok(Some(row)) => Some((Ok(row), Some(rows))),
                Ok(None) => None,
                Err(error) => Some((Err(error), None)),
            }
        })
    }

    /// Returns the deadline for the next message. Retries do not extend it.
    fn wait_until(&mut self) -> Instant {
        *self.deadline.get_or_insert_with(|| self.client.deadline(self.timeout))
    }

    async fn open(&mut self) -> Result<()> {
        let deadline = self.wait_until();
        self.client.ensure_map(deadline).await;
        // A page reports its cut only at its end, which is too late to resume a broken one.
        if let Some(read) = &mut self.request.read
            && read.level() == ReadLevel::Snapshot
            && read.at == 0
        {
            read.at = fresh_cut(&self.client, &self.request.keyspace, deadline).await?.time;
        }
        let route = match self.request.shard(&self.client.router.table()) {
            // After a failure, do not insist on the same node.
            _ if self.last_error.is_some() => Route::Any,
            Some(_) => self.shard_route,
            None => Route::Replica,
        };
        let options = read_options(route, deadline);
        let mut request = self.request.clone();
        request.limit = self.left.unwrap_or(0);
        // Boxed: it is large and rarely needed, and would enlarge the future of every row.
        let opened = Box::pin(self.client.execute(request, options)).await;
        self.page = Some(opened.map_err(|error| self.deadline_error(error))?);
        Ok(())
    }

    /// Replaces a timeout with the previous attempt's error, if there was one.
    fn deadline_error(&mut self, error: Error) -> Error {
        match error.reason() {
            Some(Reason::ReadTimeout) => self.last_error.take().map_or(error, |e| e.into_error("")),
            _ => error,
        }
    }

    /// Receives one message of the current page.
    async fn advance(&mut self) -> Result<()> {
        let deadline = self.wait_until();
        let Some(page) = &mut self.page else {
            return Ok(());
        };
        let message = match tokio::time::timeout_at(deadline.into(), page.message()).await {
            Ok(Ok(Some(message))) => message,
            Ok(Ok(None)) => {
                let error =
                    AttemptError::unreachable("the scan's response stream ended early".into());
                return self.resume(error).await;
            }
            Ok(Err(status)) => return self.resume(AttemptError::from_status(&status)).await,
            Err(_) => {
                let waited = self.timeout.unwrap_or(self.client.config.timeout);
                let silent = AttemptError::timed_out("the scanning node", waited);
                return Err(self.last_error.take().unwrap_or(silent).into_error(""));
            }
        };
        if self.is_current {
            let epoch = message.receipts.iter().map(|receipt| receipt.map_epoch).max();
            let checked =
                self.client.check_response(&self.request.keyspace, epoch.unwrap_or(0), deadline);
            checked.await.map_err(|error| {
                self.page = None;
                error.into_error("")
            })?;
        }
        self.deadline = None;
        self.last_error = None;
        self.backoff = Backoff::default();
        if let Some(row) = message.rows.last() {
            self.last_key = Some(row.key.clone());
        }
        if let Some(left) = &mut self.left {
            *left = left.saturating_sub(message.rows.len() as u64);
        }
        // Only the last message of a page has receipts.
        if !message.receipts.is_empty() {
            self.finish_page(&message);
        }
        self.pending = message.rows.into_iter();
        Ok(())
    }

    fn finish_page(&mut self, message: &ScanResponse) {
        if let Some(token) = &message.token {
            self.client.merge_token(token);
        }
        for receipt in &message.receipts {
            self.client.router.update_leader(receipt.shard, receipt.leader_node_id);
        }
        self.client.outage.record_success();
        self.receipts.extend_from_slice(&message.receipts);
        self.counted += message.count;
        if self.request.count_only
            && let Some(left) = &mut self.left
        {
            *left = left.saturating_sub(message.count);
        }
        self.page = None;
        self.last_key = None;
        self.done = message.next_page_token.is_empty() || self.left == Some(0);
        self.request.page_token = message.next_page_token.clone();
    }

    /// Resumes after a broken page: after the last row received, or with the same page if there was
    /// none.
    async fn resume(&mut self, error: AttemptError) -> Result<()> {
        self.page = None;
        if self.left == Some(0) {
            self.done = true;
            return Ok(());
        }
        let next = match error.code {
            Code::Unauthenticated if self.client.login.report_rejection() => RetryAction::Wait,
            _ => retry::next(RetryClass::Read, &error),
        };
        let wait = self.backoff.wait(error.retry_after());
        let remaining = self.wait_until().saturating_duration_since(Instant::now());
        if !matches!(
            next,
            RetryAction::TryAnotherNode | RetryAction::Wait | RetryAction::RefreshMap
        ) || wait >= remaining
        {
            return Err(error.into_error(""));
        }
        if let Some(last) = self.last_key.take() {
            restart_after(&mut self.request, &last);
        }
        self.last_error = Some(error);
        tokio::time::sleep(wait).await;
        Ok(())
    }
}

/// Narrows the request to the rows that follow `last` in scan order.
fn restart_after(request: &mut ScanRequest, last: &Bytes) {
    let prefix = std::mem::take(&mut request.prefix);
    if !prefix.is_empty() {
        request.end = after_prefix(&prefix);
        request.start = prefix;
    }
    if request.reverse {
        request.end = last.clone();
    } else {
        let mut next = BytesMut::with_capacity(last.len() + 1);
        next.extend_from_slice(last);
        next.extend_from_slice(&[0]);
        request.start = next.freeze();
    }
    request.page_token = Bytes::new();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_scans_what_is_left() {
        let mut forward = ScanRequest {
            prefix: Bytes::from_static(b"ab"),
            page_token: Bytes::from_static(b"t"),
            ..ScanRequest::default()
        };
        let mut backward = ScanRequest { reverse: true, ..forward.clone() };
        restart_after(&mut forward, &Bytes::from_static(b"abc"));
        assert_eq!(forward.prefix, b""[..]);
        assert_eq!(forward.start, b"abc\0"[..]);
        assert_eq!(forward.end, b"ac"[..]);
        assert_eq!(forward.page_token, b""[..]);
        restart_after(&mut backward, &Bytes::from_static(b"abc"));
        assert_eq!(backward.start, b"ab"[..]);
        assert_eq!(backward.end, b"abc"[..]);
    }
}
