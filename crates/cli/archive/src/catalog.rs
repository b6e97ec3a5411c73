//! Records which chains a location should have, so that a deletion differs from a prune.
//!
//! An entry is written after a chain's first manifest, and a prune deletes it before the chain.

use bytes::Bytes;
use quorate_proto::raft::v1::ArchiveHead;

use crate::archive::Archive;
use crate::chain::{Chain, ChainState, HEAD_BYTES_MAX};
use crate::envelope;
use crate::error::{Error, Result, record};
use crate::name::{self, Name};

/// The directory of the entries. It is hidden, so that a wildcard matches only chains.
pub(crate) const CATALOG: &str = ".catalog";

const DELETED: &str = "is missing: the whole chain was deleted or moved, and not by a prune. Put \
                       it back, or accept the loss with kvctl backup prune --forget-chain";

impl Archive {
    /// Returns the chains that are gone although no prune removed them, as damaged ones. `listed`
    /// is a result of [`Archive::list`].
    ///
    /// # Errors
    /// The store fails.
    pub async fn deleted(&self, listed: &[Chain]) -> Result<Vec<Chain>> {
        let exists = |chain: &Chain| chain.state != ChainState::Incomplete;
        let mut deleted = Vec::new();
        for entry in self.store.list(CATALOG).await?.into_keys() {
            let Name::Entry(name) = entry else { continue };
            let name = String::from_utf8_lossy(&name);
            if listed.iter().any(|it| it.name == name && exists(it))
                || self.chain(&name).await?.as_ref().is_some_and(exists)
            {
                continue;
            }
            let read = self.store.get(CATALOG, entry, HEAD_BYTES_MAX).await;
            let head = match record(read, &mut Vec::new())? {
                // A prune has removed the chain meanwhile.
                Some(None) => continue,
                bytes => envelope::decode::<ArchiveHead>("", &bytes.flatten().unwrap_or_default()),
            };
            deleted.push(Chain {
                state: ChainState::Damaged(Error::damaged(&name, format!("{DELETED} {name}"))),
                end: head.map(|it| it.time).ok().or(name::created(&name)).unwrap_or(0),
                ..Chain::new(&name)
            });
        }
        Ok(deleted)
    }

    /// Stops expecting a chain.
    ///
    /// # Errors
    /// The store fails.
    pub async fn forget(&self, chain: &Chain) -> Result<()> {
        self.store.delete(CATALOG, Vec::from_iter(Name::entry(&chain.name))).await
    }

    /// Expects a chain from now on. The entry is a copy of its head. Returns false if the store
    /// denies that.
    pub(crate) async fn register(&self, chain: &str, head: Bytes) -> Result<bool> {
        let entry = Name::entry(chain).ok_or_else(|| self.no_chain(chain))?;
        match self.store.put(CATALOG, entry, head).await {
            // In a shared directory, the catalog is private to the user who came first.
            Err(Error::Denied(_)) => Ok(false),
            result => result.map(|()| true),
        }
    }
}
