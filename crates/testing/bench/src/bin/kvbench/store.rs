//! A common interface to the stores' clients, so that one loop can drive all of them.

mod bare;
mod etcd;
mod native;

use bytes::Bytes;
use quorate_client::api::{CommitResponse, Program, TxnOperation};
use quorate_client::txn;
use tonic::metadata::AsciiMetadataValue;

pub(super) use bare::Bare;
pub(super) use etcd::Etcd;
pub(super) use native::Native;

/// The error message of a failed operation.
#[derive(Debug)]
pub(super) struct OperationError(pub(super) String);

impl<E: std::error::Error> From<E> for OperationError {
    fn from(error: E) -> OperationError {
        OperationError(error.to_string())
    }
}

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Freshness {
    /// Reflects every write acknowledged before the read began.
    Linearizable,
    /// Served from the node's local state. etcd calls this serializable.
    Stale,
}

/// The result of a read.
#[derive(Clone, Debug)]
pub(super) struct ReadResult {
    pub(super) value: Bytes,
    /// The revision of the key's last write.
    pub(super) revision: u64,
}

/// A client of a store. Clones share their connections.
pub(super) trait StoreClient: Clone + Send + 'static {
    /// Selects the first connection by client number, to spread clients over the connections.
    fn begin_at(&mut self, client: usize);

    /// Writes a key.
    fn put(
        &mut self,
        key: Bytes,
        value: Bytes,
    ) -> impl Future<Output = Result<(), OperationError>> + Send;

    /// Writes distinct keys and waits for all of them.
    fn put_all(
        &mut self,
        bundle: Vec<(Bytes, Bytes)>,
    ) -> impl Future<Output = Result<(), OperationError>> + Send;

    /// Writes two distinct keys atomically.
    fn transact(
        &mut self,
        puts: [(Bytes, Bytes); 2],
    ) -> impl Future<Output = Result<(), OperationError>> + Send;

    /// Reads a key.
    fn get(
        &mut self,
        key: Bytes,
        freshness: Freshness,
    ) -> impl Future<Output = Result<ReadResult, OperationError>> + Send;

    /// Writes a key if it is at this revision, and returns the new one.
    fn swap(
        &mut self,
        key: Bytes,
        revision: u64,
        value: Bytes,
    ) -> impl Future<Output = Result<u64, OperationError>> + Send;

    /// Reads up to `rows` keys and values, starting at `from`. Returns the number read.
    fn scan(
        &mut self,
        from: Bytes,
        rows: u64,
    ) -> impl Future<Output = Result<u64, OperationError>> + Send;
}

/// The headers that generated stubs send: a deadline of 20 s, and optionally a token.
#[derive(Clone, Debug, Default)]
pub(super) struct Headers {
    token: Option<(&'static str, AsciiMetadataValue)>,
}

impl Headers {
    /// Returns headers with a token in the header `name`.
    ///
    /// # Errors
    /// The value is not valid in a header.
    pub(super) fn with_token(name: &'static str, value: &str) -> Result<Headers, OperationError> {
        Ok(Headers { token: Some((name, value.parse::<AsciiMetadataValue>()?)) })
    }

    fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request.metadata_mut().insert("grpc-timeout", AsciiMetadataValue::from_static("20S"));
        if let Some((name, value)) = &self.token {
            request.metadata_mut().insert(*name, value.clone());
        }
        request
    }
}

/// Returns a Quorate transaction that writes these keys.
fn program_of(puts: [(Bytes, Bytes); 2]) -> Program {
    let then = puts.into_iter().map(|(key, value)| TxnOperation::from(txn::put(key, value)));
    Program { then: then.collect(), ..Program::default() }
}

/// Fails a transaction that wrote nothing.
fn check_applied(response: &CommitResponse) -> Result<(), OperationError> {
    if response.applied {
        Ok(())
    } else {
        Err(OperationError("a transaction wrote nothing".into()))
    }
}

/// Writes keys with concurrent single puts.
async fn put_concurrently<S: StoreClient>(
    store: S,
    bundle: Vec<(Bytes, Bytes)>,
) -> Result<(), OperationError> {
    let put = |(number, (key, value))| {
        let mut store = store.clone();
        async move {
            store.begin_at(number);
            store.put(key, value).await
        }
    };
    let all = futures::future::join_all(bundle.into_iter().enumerate().map(put)).await;
    all.into_iter().collect()
}

/// Rotates through connections, one operation at a time.
#[derive(Clone, Debug)]
struct RoundRobin<C> {
    connections: Vec<C>,
    next: usize,
}

impl<C> RoundRobin<C> {
    /// `connections` must not be empty.
    fn new(connections: Vec<C>) -> RoundRobin<C> {
        assert!(!connections.is_empty(), "no connection to use");
        RoundRobin { connections, next: 0 }
    }

    fn begin_at(&mut self, client: usize) {
        self.next = client % self.connections.len();
    }

    fn all(&mut self) -> impl Iterator<Item = &mut C> {
        self.connections.iter_mut()
    }

    fn next(&mut self) -> &mut C {
        let at = self.next;
        self.next = (at + 1) % self.connections.len();
        &mut self.connections[at]
    }
}

/// The error for a missing key. All keys are loaded before the first read.
fn absent(key: &Bytes) -> OperationError {
    OperationError(format!("the key {} is absent", String::from_utf8_lossy(key)))
}

/// The error for a failed compare-and-set.
fn revision_mismatch(key: &Bytes) -> OperationError {
    OperationError(format!("the key {} is at another revision", String::from_utf8_lossy(key)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_used_in_turn() {
        let mut rotation = RoundRobin::new(vec!['a', 'b', 'c']);
        let mut turn = |client, count| {
            rotation.begin_at(client);
            (0..count).map(|_| *rotation.next()).collect::<String>()
        };
        assert_eq!(turn(0, 4), "abca");
        assert_eq!(turn(4, 5), "bcabc");
    }
}
