//! CRDT keyspaces, which any reachable replica can read and update.
//!
//! ```no_run
//! use quorate_client::api::CrdtType;
//! use quorate_client::crdt::{CausalSession, Replicas};
//!
//! # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
//! client.create_crdt_keyspace("votes", CrdtType::Counter).await?;
//! let votes = client.crdt("votes");
//! votes.increment("yes", 5).copies(Replicas::Majority).await?;
//! assert_eq!(votes.get("yes").exact().count().await?, 5);
//!
//! let carts = client.crdt("carts").causal(&CausalSession::default());
//! carts.update("ada").add("milk").add("tea").await?;
//! carts.remove("ada", "milk").await?;
//! assert_eq!(carts.get("ada").members().await?, ["tea"]);
//! # Ok(())
//! # }
//! ```
//!
//! # Routing
//!
//! Requests go to the replica nearest to the [locality](crate::ClientConfig::locality), preferably
//! a configured endpoint, and stay there while it responds. They need no leader. A node that has
//! been quiet for a second is probed first, and skipped if it takes over 150 ms to respond.
//!
//! # Retries
//!
//! An update has no write id, and is retried only if it was certainly not applied. After
//! [`Error::Unknown`](crate::Error::Unknown), repeating an increment may count it twice.

mod builder;
mod calm;
mod causal;
mod handle;
mod list;
mod read;
mod rpc;
mod update;

pub use builder::Replicas;
pub use calm::{AwaitThreshold, Erase, ReclaimRights, Seal};
pub use causal::CausalSession;
pub use handle::Crdt;
pub use list::{KeyPages, ListKeys};
pub use quorate_proto::v1::threshold::Predicate;
pub use read::{EntryPages, Read};
pub use update::Update;
