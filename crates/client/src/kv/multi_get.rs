//! The `MultiGet` request, which reads several keys at once.
//!
//! Keys that fail transiently are retried. So is a truncated response, because it guarantees
//! nothing without its final receipts.

use std::future::IntoFuture;
use std::ops::Range;
use std::pin::Pin;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use quorate_proto::v1::{
    GetResponse, MultiGetRequest, MultiGetResponse, MultiGetResult, ReadLevel, Reason, Receipt,
    SessionToken,
};
use tonic::{Code, Streaming};

use super::builder::{Freshness, every_call, every_read, read_options};
use super::get::Get;
use crate::attempt::AttemptError;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::inner::Inner;
use crate::retry::{self, Backoff, Next, RetryClass};
use crate::router::Route;
use crate::rpc::Rpc;

/// The maximum total size of the keys in one request. This leaves space for the session token.
const KEYS_BYTES_MAX: usize = 1 << 20;

/// The encoding overhead per key, in bytes.
const KEY_OVERHEAD: usize = 4;

/// The maximum number of concurrent `Get` requests when reading keys individually.
const GETS_AT_ONCE: usize = 64;

/// The minimum time to wait for a message before trying another node.
const PATIENCE_MIN: Duration = Duration::from_secs(1);

impl Client {
    /// Reads several keys from any shards. Returns one result per key, in the same order.
    pub fn multi_get<K: Into<Bytes>>(&self, keys: impl IntoIterator<Item = K>) -> MultiGet<'_> {
        MultiGet::new(&self.inner, keys.into_iter().map(Into::into).collect())
    }
}

/// A request to read several keys, created by [`Client::multi_get`].
///
/// It yields one result per key, in order. Keys fail independently, and an absent key is not an
/// error. Each response carries the receipt and session token of its shard.
#[derive(Debug)]
#[must_use = "a request is not sent until it is awaited"]
pub struct MultiGet<'a> {
    client: &'a Inner,
    keys: Vec<Bytes>,
    /// The request without its keys.
    request: MultiGetRequest,
    freshness: Freshness,
    timeout: Option<Duration>,
}

/// One result per key, or `None` while it is pending.
type Results = Vec<Option<Result<GetResponse>>>;

impl<'a> MultiGet<'a> {
    pub(crate) fn new(client: &'a Inner, keys: Vec<Bytes>) -> Self {
        let keyspace = client.config.keyspace.clone();
        MultiGet {
            client,
            keys,
            request: MultiGetRequest { keyspace, ..MultiGetRequest::default() },
            freshness: Freshness::new(client),
            timeout: None,
        }
    }

    every_call!();
    every_read!();

    /// Reads all keys, splitting them across requests if necessary.
    async fn run(self) -> Vec<Result<GetResponse>> {
        let deadline = self.client.deadline(self.timeout);
        let mut results: Results = vec![None; self.keys.len()];
        for part in parts(&self.keys) {
            self.read(part.collect(), deadline, &mut results).await;
        }
        let missing = || {
            let message = "the node left a key out of its answer";
            Err(AttemptError::local(Reason::Internal, message).into_error(""))
        };
        results.into_iter().map(|result| result.unwrap_or_else(missing)).collect()
    }

    /// Reads the keys at the indexes in `left`, retrying until each has a result.
    async fn read(&self, mut left: Vec<usize>, deadline: Instant, results: &mut Results) {
        let inner = self.client;
        let mut backoff = Backoff::default();
        loop {
            let request = MultiGetRequest {
                keys: left.iter().map(|at| self.keys[*at].clone()).collect(),
                ..self.request.clone()
            };
            let one = request.key();
            // Routing helps only if all keys belong to one shard.
            let route = if one.is_some() { self.freshness.route() } else { Route::Any };
            let options = self.freshness.clone().wire(inner, one);
            let request = MultiGetRequest { read: options, ..request };
            let failed = match inner.execute(request, read_options(route, deadline)).await {
                Ok(answers) => match receive(answers, deadline, left.len()).await {
                    Ok(answer) => self.take(answer, &left, results),
                    Err(error) => left.iter().map(|at| (*at, error.clone())).collect(),
                },
                Err(error) if is_of_the_call(&error) => {
                    return self.read_singly(&left, deadline, results).await;
                }
                Err(error) => {
                    for at in left {
                        note_error(&mut results[at], error.clone());
                    }
                    return;
                }
            };
            let Some(again) = self.after(failed, deadline, &mut backoff, results).await else {
                return;
            };
            left = again;
        }
    }

    /// Stores the successful results of a response, and returns the keys that failed.
    fn take(
        &self,
        answer: Answered,
        left: &[usize],
        results: &mut Results,
    ) -> Vec<(usize, AttemptError)> {
        let inner = self.client;
        inner.tokens.note(&answer.token);
        for receipt in &answer.receipts {
            inner.router.learn_leader(receipt.shard, receipt.leader_node_id);
            inner.heard_epoch(receipt.map_epoch);
        }
        let mut failed = Vec::new();
        for (at, result) in left.iter().zip(answer.results) {
            match result.failure {
                Some(failure) => {
                    inner.router.learn_leader(failure.shard, failure.leader_node_id);
                    failed.push((*at, AttemptError::of_failure(failure, "")));
                }
                None => {
                    let receipt = self.receipt(&self.keys[*at], &answer.receipts);
                    results[*at] = Some(Ok(response(result, receipt, &answer.token)));
                }
            }
        }
        failed
    }

    /// Returns the receipt for the shard that owns `key`.
    fn receipt(&self, key: &[u8], receipts: &[Receipt]) -> Option<Receipt> {
        let table = self.client.router.table();
        let of_shard = match table.shard_of(key) {
            Some(position) => {
                let shard = table.shard(position).id;
                receipts.iter().find(|receipt| receipt.shard == shard)
            }
            None => None,
        };
        of_shard.or(receipts.first().filter(|_| receipts.len() == 1)).cloned()
    }

    /// Records the failures and backs off. Returns the keys to retry, or `None` if all results are
    /// final.
    async fn after(
        &self,
        failed: Vec<(usize, AttemptError)>,
        deadline: Instant,
        backoff: &mut Backoff,
        results: &mut Results,
    ) -> Option<Vec<usize>> {
        let inner = self.client;
        let (mut again, mut asked, mut refresh, mut costs) = (Vec::new(), None, false, false);
        for (at, error) in failed {
            let next = retry::next(RetryClass::Read, &error);
            let may = matches!(next, Next::Elsewhere | Next::Wait | Next::RefreshMap);
            if may && inner.config.retries {
                refresh |= next == Next::RefreshMap;
                costs |= retry::costs(&error);
                asked = asked.max(error.retry_after());
                again.push(at);
            }
            // This error is final if there is no time for another attempt.
            note_error(&mut results[at], error.into_error(""));
        }
        if again.is_empty() {
            return None;
        }
        if refresh {
            inner.refresh_map(deadline).await;
        }
        loop {
            let wait = backoff.wait(asked);
            if wait >= deadline.saturating_duration_since(Instant::now()) {
                return None;
            }
            tokio::time::sleep(wait).await;
            if !costs || inner.retries.take() {
                return Some(again);
            }
        }
    }

    /// Reads each key with a separate `Get`. Used if the node lacks `MultiGet`, or if one invalid
    /// key fails the whole request.
    async fn read_singly(&self, left: &[usize], deadline: Instant, results: &mut Results) {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let get = |at: &usize| {
            let get = Get::new(self.client, self.keys[*at].clone());
            let get = get.with(self.freshness.clone(), self.request.keyspace.clone());
            get.timeout(remaining).into_future()
        };
        let gets: Vec<_> = left.iter().map(get).collect();
        let mut answers = futures::stream::iter(gets).buffered(GETS_AT_ONCE);
        let mut left = left.iter();
        while let (Some(answer), Some(at)) = (answers.next().await, left.next()) {
            results[*at] = Some(answer);
        }
    }
}

impl<'a> IntoFuture for MultiGet<'a> {
    type Output = Vec<Result<GetResponse>>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

/// Records the error for a key. A timeout does not replace an earlier, more informative error.
fn note_error(result: &mut Option<Result<GetResponse>>, error: Error) {
    let is_late = matches!(error.detail().code, Code::DeadlineExceeded | Code::Cancelled);
    if result.is_none() || !is_late {
        *result = Some(Err(error));
    }
}

/// Returns whether the request was rejected as a whole, but individual reads might succeed.
fn is_of_the_call(error: &Error) -> bool {
    matches!(error, Error::Invalid(_)) || error.detail().code == Code::Unimplemented
}

/// Splits the keys into ranges that each fit into one request.
fn parts(keys: &[Bytes]) -> Vec<Range<usize>> {
    let (mut parts, mut begin, mut bytes) = (Vec::new(), 0, 0);
    for (at, key) in keys.iter().enumerate() {
        let length = key.len() + KEY_OVERHEAD;
        if bytes > 0 && bytes + length > KEYS_BYTES_MAX {
            parts.push(begin..at);
            (begin, bytes) = (at, 0);
        }
        bytes += length;
    }
    if begin < keys.len() {
        parts.push(begin..keys.len());
    }
    parts
}

/// A complete `MultiGet` response.
struct Answered {
    results: Vec<MultiGetResult>,
    receipts: Vec<Receipt>,
    token: SessionToken,
}

/// Receives the whole response stream, which must contain `keys` results.
async fn receive(
    mut answers: Streaming<MultiGetResponse>,
    deadline: Instant,
    keys: usize,
) -> Result<Answered, AttemptError> {
    let mut results = Vec::with_capacity(keys);
    loop {
        // Leave half of the remaining time for another node.
        let remaining = deadline.saturating_duration_since(Instant::now());
        let patience = (remaining / 2).max(PATIENCE_MIN).min(remaining);
        let message = match tokio::time::timeout(patience, answers.message()).await {
            Ok(Ok(message)) => message,
            Ok(Err(status)) => return Err(AttemptError::of_status(&status)),
            Err(_) => return Err(AttemptError::silent("the node that reads the keys", patience)),
        };
        let Some(mut message) = message else {
            let why = "the answer ended before its last message";
            return Err(AttemptError::unreachable(why.to_owned()));
        };
        results.append(&mut message.results);
        let Some(token) = message.token else { continue };
        if results.len() != keys {
            let message = format!("the node answered {keys} keys with {} results", results.len());
            return Err(AttemptError::local(Reason::Internal, message));
        }
        return Ok(Answered { results, receipts: message.receipts, token });
    }
}

/// Builds the response for one key.
fn response(result: MultiGetResult, receipt: Option<Receipt>, whole: &SessionToken) -> GetResponse {
    let token =
        receipt.as_ref().map(|receipt| SessionToken::of_receipt(whole.cluster_id.clone(), receipt));
    GetResponse {
        found: result.found,
        value: result.value,
        revision: result.revision,
        create_revision: result.create_revision,
        log_time: result.log_time,
        receipt,
        token,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_of_a_request_fit_it() {
        assert_eq!(parts(&[]), []);
        let key = Bytes::from(vec![b'k'; 4_096]);
        let keys = vec![key; 600];
        let parts = parts(&keys);
        assert_eq!(parts, [0..255, 255..510, 510..600]);
    }
}
