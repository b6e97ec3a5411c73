//! A Quorate client made of generated gRPC stubs, without routing, sessions or retries.

use bytes::Bytes;
use quorate_client::api::kv_client::KvClient;
use quorate_client::api::txn_client::TxnClient;
use quorate_client::api::{
    CommitRequest, CompareAndSetRequest, Condition, GetRequest, PutRequest, ReadLevel, ReadOptions,
    ScanRequest, condition,
};
use tonic::transport::Channel;

use super::{
    Freshness, Headers, OperationError, ReadResult, RoundRobin, StoreClient, absent, check_applied,
    program_of, put_concurrently, revision_mismatch,
};

/// A bare Quorate client.
#[derive(Clone, Debug)]
pub(crate) struct Bare {
    keys: RoundRobin<KvClient<Channel>>,
    transactions: RoundRobin<TxnClient<Channel>>,
    headers: Headers,
}

impl Bare {
    /// `channels` must not be empty.
    pub(crate) fn new(channels: Vec<Channel>, headers: Headers) -> Bare {
        let transactions = RoundRobin::new(channels.iter().cloned().map(TxnClient::new).collect());
        let keys = RoundRobin::new(channels.into_iter().map(KvClient::new).collect());
        Bare { keys, transactions, headers }
    }
}

impl StoreClient for Bare {
    fn begin_at(&mut self, client: usize) {
        self.keys.begin_at(client);
        self.transactions.begin_at(client);
    }

    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), OperationError> {
        let request = PutRequest { key, value, ..PutRequest::default() };
        let response = self.keys.next().put(self.headers.request(request)).await;
        response.map(drop).map_err(OperationError::from)
    }

    async fn put_all(&mut self, bundle: Vec<(Bytes, Bytes)>) -> Result<(), OperationError> {
        put_concurrently(self.clone(), bundle).await
    }

    async fn transact(&mut self, puts: [(Bytes, Bytes); 2]) -> Result<(), OperationError> {
        let request = CommitRequest { program: Some(program_of(puts)), ..CommitRequest::default() };
        check_applied(
            self.transactions.next().commit(self.headers.request(request)).await?.get_ref(),
        )
    }

    async fn get(
        &mut self,
        key: Bytes,
        freshness: Freshness,
    ) -> Result<ReadResult, OperationError> {
        let read = (freshness == Freshness::Stale).then(|| {
            let mut read = ReadOptions::default();
            read.set_level(ReadLevel::Stale);
            read
        });
        let request = GetRequest { key: key.clone(), read, ..GetRequest::default() };
        let response = self.keys.next().get(self.headers.request(request)).await;
        let response = response.map_err(OperationError::from)?.into_inner();
        let (value, revision) = (response.value, response.revision);
        if response.found { Ok(ReadResult { value, revision }) } else { Err(absent(&key)) }
    }

    async fn swap(
        &mut self,
        key: Bytes,
        revision: u64,
        value: Bytes,
    ) -> Result<u64, OperationError> {
        let expect = Some(Condition { expect: Some(condition::Expect::Revision(revision)) });
        let rest = CompareAndSetRequest::default();
        let request = CompareAndSetRequest { key: key.clone(), value, expect, ..rest };
        let response = self.keys.next().compare_and_set(self.headers.request(request)).await;
        let response = response.map_err(OperationError::from)?.into_inner();
        if response.applied { Ok(response.revision) } else { Err(revision_mismatch(&key)) }
    }

    async fn scan(&mut self, from: Bytes, rows: u64) -> Result<u64, OperationError> {
        let request = ScanRequest { start: from, limit: rows, ..ScanRequest::default() };
        let responses = self.keys.next().scan(self.headers.request(request)).await;
        let responses = responses.map_err(OperationError::from);
        let mut responses = responses?.into_inner();
        let mut count = 0;
        while let Some(response) = responses.message().await.map_err(OperationError::from)? {
            count += response.rows.len() as u64;
        }
        Ok(count)
    }
}
