//! A Quorate client made of generated gRPC stubs, without routing, sessions or retries.

use bytes::Bytes;
use quorate_client::api::kv_client::KvClient;
use quorate_client::api::{
    CompareAndSetRequest, Condition, GetRequest, PutRequest, ReadLevel, ReadOptions, ScanRequest,
    condition,
};
use tonic::transport::Channel;

use super::{Found, Freshness, Refusal, Rotation, Store, absent, side_by_side, swapped};

/// A bare Quorate client.
#[derive(Clone, Debug)]
pub(crate) struct Bare(Rotation<KvClient<Channel>>);

impl Bare {
    /// `channels` must not be empty.
    pub(crate) fn new(channels: Vec<Channel>) -> Bare {
        Bare(Rotation::new(channels.into_iter().map(KvClient::new).collect()))
    }
}

impl Store for Bare {
    fn begin_at(&mut self, client: usize) {
        self.0.begin_at(client);
    }

    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), Refusal> {
        let request = PutRequest { key, value, ..PutRequest::default() };
        let answer = self.0.next().put(request).await;
        answer.map(drop).map_err(Refusal::from)
    }

    async fn put_all(&mut self, bundle: Vec<(Bytes, Bytes)>) -> Result<(), Refusal> {
        side_by_side(self.clone(), bundle).await
    }

    async fn get(&mut self, key: Bytes, freshness: Freshness) -> Result<Found, Refusal> {
        let read = (freshness == Freshness::Stale).then(|| {
            let mut read = ReadOptions::default();
            read.set_level(ReadLevel::Stale);
            read
        });
        let request = GetRequest { key: key.clone(), read, ..GetRequest::default() };
        let answer = self.0.next().get(request).await;
        let answer = answer.map_err(Refusal::from)?.into_inner();
        let (value, revision) = (answer.value, answer.revision);
        if answer.found { Ok(Found { value, revision }) } else { Err(absent(&key)) }
    }

    async fn swap(&mut self, key: Bytes, revision: u64, value: Bytes) -> Result<u64, Refusal> {
        let expect = Some(Condition { expect: Some(condition::Expect::Revision(revision)) });
        let rest = CompareAndSetRequest::default();
        let request = CompareAndSetRequest { key: key.clone(), value, expect, ..rest };
        let answer = self.0.next().compare_and_set(request).await;
        let answer = answer.map_err(Refusal::from)?.into_inner();
        if answer.applied { Ok(answer.revision) } else { Err(swapped(&key)) }
    }

    async fn scan(&mut self, from: Bytes, rows: u64) -> Result<u64, Refusal> {
        let request = ScanRequest { start: from, limit: rows, ..ScanRequest::default() };
        let answers = self.0.next().scan(request).await;
        let answers = answers.map_err(Refusal::from);
        let mut answers = answers?.into_inner();
        let mut count = 0;
        while let Some(answer) = answers.message().await.map_err(Refusal::from)? {
            count += answer.rows.len() as u64;
        }
        Ok(count)
    }
}
