//! Key-value requests. Each module defines one `Client` method and the builder that it returns.
//!
//! The crate root re-exports everything that is exported here.

mod append;
mod batch;
pub(crate) mod builder;
mod compare_and_set;
mod cut;
mod delete;
mod expire;
mod get;
pub(crate) mod guard;
mod increment;
mod multi_get;
mod put;
mod scan;

pub use append::Append;
pub use batch::Batch;
pub use builder::ResponseFuture;
pub use compare_and_set::CompareAndSet;
pub use cut::Cut;
pub use delete::Delete;
pub use expire::Expire;
pub use get::Get;
pub use increment::Increment;
pub use multi_get::MultiGet;
pub use put::Put;
pub use scan::{Rows, Scan};
