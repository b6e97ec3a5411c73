//! Transactions over any keys of one keyspace.
//!
//! A *one-shot* transaction is a single request with compares and two branches:
//!
//! ```no_run
//! use quorate_client::txn::{self, CommitResponseExt};
//!
//! # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
//! let response = client
//!     .txn()
//!     .when(txn::key("alice").number().ge(30))
//!     .then(txn::increment("alice", -30))
//!     .then(txn::increment("bob", 30))
//!     .otherwise(txn::get("alice"))
//!     .await?;
//! if !response.succeeded() {
//!     println!("insufficient funds: {:?}", response.key_result(0));
//! }
//! # Ok(())
//! # }
//! ```
//!
//! If the writes must be computed from the values read, use an *interactive* transaction:
//! [`Client::transact`](crate::Client::transact).

mod admin;
mod buffer;
mod commit;
mod compare;
mod interactive;
mod operation;
mod transaction;

pub use commit::{CommitResponseExt, Txn};
pub use compare::{Key, KeyRange, Quantity, Value, key, prefix, range};
pub use interactive::{Committed, Transact};
pub use operation::{
    KeyOperation, ProgramBuilder, ScanOperation, delete, delete_range, expire, get, increment,
    program, put, scan,
};
pub use transaction::{Transaction, TransactionScan};
