//! An adapter for `quorate_client`, which has leader routing, sessions and retries.

use bytes::Bytes;
use quorate_client::Client;
use quorate_client::api::ReadLevel;

use super::{Found, Freshness, Refusal, Rotation, Store, absent, side_by_side, swapped};

/// Native clients, each with one connection to every node.
#[derive(Clone)]
pub(crate) struct Native(Rotation<Client>);

impl Native {
    /// `clients` must not be empty.
    pub(crate) fn new(clients: Vec<Client>) -> Native {
        Native(Rotation::new(clients))
    }
}

impl Store for Native {
    fn begin_at(&mut self, client: usize) {
        self.0.begin_at(client);
    }

    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), Refusal> {
        let answer = self.0.next().put(key, value).await;
        answer.map(drop).map_err(Refusal::from)
    }

    async fn put_all(&mut self, bundle: Vec<(Bytes, Bytes)>) -> Result<(), Refusal> {
        side_by_side(self.clone(), bundle).await
    }

    async fn get(&mut self, key: Bytes, freshness: Freshness) -> Result<Found, Refusal> {
        let level = match freshness {
            Freshness::Linearizable => ReadLevel::Linearizable,
            Freshness::Stale => ReadLevel::Stale,
        };
        let answer = self.0.next().get(key.clone()).level(level).await;
        let answer = answer.map_err(Refusal::from)?;
        let (value, revision) = (answer.value, answer.revision);
        if answer.found { Ok(Found { value, revision }) } else { Err(absent(&key)) }
    }

    async fn swap(&mut self, key: Bytes, revision: u64, value: Bytes) -> Result<u64, Refusal> {
        let swap = self.0.next().compare_and_set(key.clone(), value).if_revision(revision);
        let answer = swap.await.map_err(Refusal::from)?;
        if answer.applied { Ok(answer.revision) } else { Err(swapped(&key)) }
    }

    async fn scan(&mut self, from: Bytes, rows: u64) -> Result<u64, Refusal> {
        let rows = self.0.next().scan().start(from).limit(rows).collect().await;
        rows.map(|rows| rows.len() as u64).map_err(Refusal::from)
    }
}
