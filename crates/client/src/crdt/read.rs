//! The `Read` request, and paging through the entries of a key.

use bytes::Bytes;
use quorate_proto::v1::{CrdtEntry, ReadRequest, ReadResponse, Reason};

use super::builder::{Replicas, builder, explain_method, read_methods, seen_method};
use super::handle::Crdt;
use crate::error::{Error, Result};

impl Crdt {
    /// Reads a key.
    pub fn get(&self, key: impl Into<Bytes>) -> Read {
        Read::new(self, ReadRequest { key: key.into(), ..Default::default() })
    }
}

builder! {
    /// A request to read one key, created by [`Crdt::get`]. Awaiting it returns the first page.
    Read(ReadRequest) -> ReadResponse
}

impl Read {
    /// Reads only this member of a set or field of a map.
    pub fn member(mut self, member: impl Into<Bytes>) -> Self {
        self.request.member = member.into();
        self
    }

    /// Starts after this member or field.
    pub fn after(mut self, member: impl Into<Bytes>) -> Self {
        self.request.after_member = member.into();
        self
    }

    read_methods!();
    seen_method!();
    explain_method!(Read);

    /// Reads page by page. The pages are not one snapshot.
    #[must_use]
    pub fn pages(self) -> EntryPages {
        EntryPages(Some(self))
    }

    /// Returns the value of a counter, which is 0 if it was never updated.
    ///
    /// # Errors
    /// Also [`Error::Invalid`] if the key is not a counter, or exceeds 128 bits.
    pub async fn count(self) -> Result<i128> {
        let response = self.await?;
        if !response.crdt_type().is_counter() {
            return Err(Error::invalid(Reason::WrongKind, "the keyspace does not hold counters"));
        }
        let Some(counter) = response.value.and_then(|value| value.counter) else { return Ok(0) };
        let too_large = |_| Error::invalid(Reason::TooLarge, "the counter exceeds 128 bits");
        counter.decimal.parse().map_err(too_large)
    }

    /// Returns the entries of all pages.
    ///
    /// # Errors
    /// Fails if any page fails.
    pub async fn entries(self) -> Result<Vec<CrdtEntry>> {
        let (mut pages, mut entries) = (self.pages(), Vec::new());
        while let Some(page) = pages.next().await? {
            entries.extend(page.value.unwrap_or_default().entries);
        }
        Ok(entries)
    }

    /// Returns all members of a set or fields of a map, sorted.
    ///
    /// # Errors
    /// Fails if any page fails.
    pub async fn members(self) -> Result<Vec<Bytes>> {
        Ok(self.entries().await?.into_iter().map(|entry| entry.member).collect())
    }

    /// Returns all values of a register or map.
    ///
    /// # Errors
    /// Fails if any page fails.
    pub async fn values(self) -> Result<Vec<Bytes>> {
        Ok(self.entries().await?.into_iter().flat_map(|entry| entry.values).collect())
    }
}

/// The pages of one key, created by [`Read::pages`].
#[derive(Debug)]
pub struct EntryPages(Option<Read>);

impl EntryPages {
    /// Returns the next page, or `None` after the last.
    ///
    /// # Errors
    /// After an error, calling this again retries the same page.
    pub async fn next(&mut self) -> Result<Option<ReadResponse>> {
        let Some(read) = self.0.clone() else { return Ok(None) };
        let page = read.await?;
        let last = page.value.as_ref().filter(|it| it.more).and_then(|it| it.entries.last());
        self.0 = self.0.take().zip(last).map(|(read, last)| read.after(last.member.clone()));
        Ok(Some(page))
    }
}
