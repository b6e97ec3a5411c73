//! The operations that the format needs from a location.

use std::collections::BTreeMap;
use std::fmt;
use std::time::SystemTime;

use bytes::Bytes;
use futures::future::BoxFuture;

use crate::error::{Error, Result};
use crate::name::Name;

pub(crate) type Request<'a, T> = BoxFuture<'a, Result<T>>;

/// The objects of one chain.
pub(crate) type Listing = BTreeMap<Name, Entry>;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry {
    pub size: u64,
    pub modified: SystemTime,
}

/// Every write is atomic, and is durable and visible to reads and listings once it returns.
pub(crate) trait Store: fmt::Display + Send + Sync {
    /// The configured URL of the server, if there is one.
    fn endpoint(&self) -> Option<&str> {
        None
    }

    /// Checks that listings show the head of a new chain, where a wrong setting can prevent that.
    fn check_visible<'a>(&'a self, _chain: &'a str) -> Request<'a, ()> {
        Box::pin(async { Ok(()) })
    }

    /// Lists the names of the chains.
    fn chains(&self) -> Request<'_, Vec<String>>;

    /// Lists the objects of a chain. Concurrent writes may be missed.
    fn list<'a>(&'a self, chain: &'a str) -> Request<'a, Listing>;

    /// Reads an object. One of more than `limit` bytes counts as damaged.
    fn get<'a>(&'a self, chain: &'a str, name: Name, limit: u64) -> Request<'a, Option<Bytes>>;

    /// Creates or replaces an object.
    fn put<'a>(&'a self, chain: &'a str, name: Name, bytes: Bytes) -> Request<'a, ()>;

    /// Creates an object. Returns false if it exists, which a retried request can itself cause.
    fn create<'a>(&'a self, chain: &'a str, name: Name, bytes: Bytes) -> Request<'a, bool>;

    /// Deletes those of the objects that exist, in any order.
    fn delete<'a>(&'a self, chain: &'a str, names: Vec<Name>) -> Request<'a, ()>;
}

pub(crate) fn too_large(path: &str, size: u64, limit: u64) -> Error {
    Error::damaged(path, format!("is altered: it has {size} bytes, but may have at most {limit}"))
}

/// Iterates over the sequences of the listed manifests, in ascending order.
pub(crate) fn sequences(listing: &Listing) -> impl DoubleEndedIterator<Item = u64> {
    listing.keys().filter_map(|name| match name {
        Name::Manifest(sequence) => Some(*sequence),
        _ => None,
    })
}
