//! Reads and writes the files of `etcdctl snapshot save`: a bbolt database and its SHA-256.
//!
//! The ports of bbolt to Rust write only to a file or to memory, and map the files that they read.
//! A node must instead stream a database that it never stores, and kvctl must survive a damaged
//! one. Keys and leases are opaque here: each is an encoded protobuf message.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `page` | bbolt's pages |
//! | `schema` | etcd's buckets and keys |
//! | `reader`, `writer` | Whole files |

mod page;
mod reader;
mod schema;
#[cfg(test)]
mod tests;
mod writer;

pub use reader::{Change, Reader};
pub use writer::Writer;
