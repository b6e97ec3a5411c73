//! The `ListKeys` request, and paging through a keyspace.

use bytes::Bytes;
use quorate_proto::span::after_prefix;
use quorate_proto::v1::{CrdtValue, ListKeysRequest, ListKeysResponse};

use super::builder::{Replicas, builder, explain_method, read_methods, seen_method};
use super::handle::Crdt;
use crate::error::Result;

impl Crdt {
    /// Lists keys in byte order.
    pub fn list(&self) -> ListKeys {
        ListKeys::new(self, ListKeysRequest::default())
    }
}

builder! {
    /// A request to list keys, created by [`Crdt::list`]. Awaiting it returns the first page.
    ListKeys(ListKeysRequest) -> ListKeysResponse
}

impl ListKeys {
    /// Sets both bounds to those of the keys that begin with `prefix`.
    pub fn prefix(self, prefix: impl Into<Bytes>) -> Self {
        let prefix = prefix.into();
        self.end(after_prefix(&prefix)).start(prefix)
    }

    /// Sets the inclusive lower bound.
    pub fn start(mut self, key: impl Into<Bytes>) -> Self {
        self.request.start = key.into();
        self
    }

    /// Sets the exclusive upper bound.
    pub fn end(mut self, key: impl Into<Bytes>) -> Self {
        self.request.end = key.into();
        self
    }

    /// Returns up to this many entries of each key, at most 1,000. The default is none.
    pub fn entries(mut self, entries: u32) -> Self {
        self.request.entries = entries;
        self
    }

    /// Lists only this shard.
    pub fn shard(mut self, shard: u64) -> Self {
        self.request.shard = shard;
        self
    }

    read_methods!();
    seen_method!();
    explain_method!(ListKeys);

    /// Lists page by page. The pages are not one snapshot.
    #[must_use]
    pub fn pages(self) -> KeyPages {
        KeyPages(Some(self))
    }

    /// Returns the keys of all pages.
    ///
    /// # Errors
    /// Fails if any page fails.
    pub async fn all(self) -> Result<Vec<CrdtValue>> {
        let (mut pages, mut values) = (self.pages(), Vec::new());
        while let Some(page) = pages.next().await? {
            values.extend(page.values);
        }
        Ok(values)
    }
}

/// The pages of a listing, created by [`ListKeys::pages`].
#[derive(Debug)]
pub struct KeyPages(Option<ListKeys>);

impl KeyPages {
    /// Returns the next page, or `None` after the last.
    ///
    /// # Errors
    /// After an error, calling this again retries the same page.
    pub async fn next(&mut self) -> Result<Option<ListKeysResponse>> {
        let Some(list) = self.0.clone() else { return Ok(None) };
        let page = list.await?;
        let rest = self.0.take().filter(|_| !page.next_start.is_empty());
        self.0 = rest.map(|list| list.start(page.next_start.clone()));
        Ok(Some(page))
    }
}
