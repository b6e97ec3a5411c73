//! An adapter for `quorate_client`, which has leader routing, sessions and retries.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::try_join_all;
use quorate_client::Client;
use quorate_client::api::ReadLevel;

use super::{
    Freshness, OperationError, ReadResult, RoundRobin, StoreClient, absent, check_applied,
    program_of, put_concurrently, revision_mismatch,
};

/// Native clients, each with one connection to every node.
#[derive(Clone)]
pub(crate) struct Native(RoundRobin<Client>);

impl Native {
    /// `clients` must not be empty.
    pub(crate) fn new(clients: Vec<Client>) -> Native {
        Native(RoundRobin::new(clients))
    }
}

impl StoreClient for Native {
    fn begin_at(&mut self, client: usize) {
        self.0.begin_at(client);
    }

    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), OperationError> {
        let response = self.0.next().put(key, value).await;
        response.map(drop).map_err(OperationError::from)
    }

    async fn put_all(&mut self, bundle: Vec<(Bytes, Bytes)>) -> Result<(), OperationError> {
        let (client, mut shards) = (&*self.0.next(), BTreeMap::<_, Vec<_>>::new());
        for (key, value) in bundle {
            shards.entry(client.known_shard(&key)).or_default().push((key, value));
        }
        if shards.contains_key(&None) {
            // The client has no map yet.
            return put_concurrently(self.clone(), shards.into_values().flatten().collect()).await;
        }
        let batch = |puts: Vec<(Bytes, Bytes)>| {
            puts.into_iter().fold(client.batch(), |all, (key, value)| all.put(key, value))
        };
        try_join_all(shards.into_values().map(|puts| batch(puts).into_future())).await?;
        Ok(())
    }

    async fn transact(&mut self, puts: [(Bytes, Bytes); 2]) -> Result<(), OperationError> {
        check_applied(&self.0.next().commit(program_of(puts)).await?)
    }

    async fn get(
        &mut self,
        key: Bytes,
        freshness: Freshness,
    ) -> Result<ReadResult, OperationError> {
        let level = match freshness {
            Freshness::Linearizable => ReadLevel::Linearizable,
            Freshness::Stale => ReadLevel::Stale,
        };
        let response = self.0.next().get(key.clone()).level(level).await;
        let response = response.map_err(OperationError::from)?;
        let (value, revision) = (response.value, response.revision);
        if response.found { Ok(ReadResult { value, revision }) } else { Err(absent(&key)) }
    }

    async fn swap(
        &mut self,
        key: Bytes,
        revision: u64,
        value: Bytes,
    ) -> Result<u64, OperationError> {
        let swap = self.0.next().compare_and_set(key.clone(), value).if_revision(revision);
        let response = swap.await.map_err(OperationError::from)?;
        if response.applied { Ok(response.revision) } else { Err(revision_mismatch(&key)) }
    }

    async fn scan(&mut self, from: Bytes, rows: u64) -> Result<u64, OperationError> {
        let rows = self.0.next().scan().start(from).limit(rows).collect().await;
        rows.map(|rows| rows.len() as u64).map_err(OperationError::from)
    }
}
