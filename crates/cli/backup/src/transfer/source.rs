//! The keyspaces that a transfer reads.

use std::slice;

use bytes::Bytes;
use quorate_client::api::{CutKeyspacesResponse, MapKeyspace, ScanRow};

use crate::transfer::cluster::{Cluster, find};
use crate::transfer::error::{Error, Result};
use crate::transfer::rate::RateLimit;

/// A set of keyspaces that is read at common cuts. The caller keeps holds on their history.
#[derive(Clone, Debug)]
pub struct Source {
    /// The cluster.
    pub cluster: Cluster,
    /// The history id that it must have.
    pub history: Bytes,
    /// The keyspaces, none with a CRDT type. Methods and items refer to them by index.
    pub keyspaces: Vec<MapKeyspace>,
    /// The limit on scans and windows.
    pub rate: RateLimit,
}

impl Source {
    /// Creates a source without a rate limit.
    #[must_use]
    pub fn new(cluster: Cluster, history: Bytes, keyspaces: Vec<MapKeyspace>) -> Source {
        Source { cluster, history, keyspaces, rate: RateLimit::default() }
    }

    /// Takes a cut across the keyspaces.
    ///
    /// # Errors
    /// [`Error::HistoryChanged`], or see [`Cluster::cut`].
    pub async fn cut(&self, strict: bool) -> Result<CutKeyspacesResponse> {
        match self.cluster.cut(&self.keyspaces, strict).await {
            Ok(cut) if cut.history == self.history => Ok(cut),
            Ok(_) => Err(Error::HistoryChanged),
            Err(error) => Err(self.unless_history_changed(error)),
        }
    }

    /// Checks that earlier reads, which select a keyspace by name, have read the right ones.
    pub(crate) async fn confirm(&self) -> Result<()> {
        let map = self.cluster.map().await?;
        if map.history != self.history {
            return Err(Error::HistoryChanged);
        }
        self.keyspaces.iter().try_for_each(|it| find(&map, &it.name, Some(it.id)).map(drop))
    }

    /// Classifies the failure to read a keyspace.
    pub(crate) async fn explain(&self, keyspace: usize, result: Result<()>) -> Result<()> {
        let Err(Error::Client(error)) = result else { return result };
        let error = self.cluster.explain(error, slice::from_ref(&self.keyspaces[keyspace])).await;
        Err(self.unless_history_changed(error))
    }

    fn unless_history_changed(&self, error: Error) -> Error {
        match self.cluster.client().known_map() {
            Some(map) if map.history != self.history => Error::HistoryChanged,
            _ => error,
        }
    }
}

pub(crate) fn row_bytes(row: &ScanRow) -> u64 {
    (row.key.len() + row.value.len()) as u64
}
