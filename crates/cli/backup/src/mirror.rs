//! Active-passive replication of keyspaces, through the public API of two clusters.
//!
//! [`run()`] copies the source and then applies its changes from cut to cut. After each window it
//! stores a *checkpoint* in the standby: a time of each cluster at which their contents are equal.
//! [`promote()`] uses the standby's own change history to return to that state, so it needs no
//! source. [`Switchover`] exchanges the roles without losing a write.
//!
//! All state is in the clusters, so any command can be killed and repeated. Each one first raises
//! the mode epoch of the standby's keyspaces, which fences whoever wrote to them before.

mod config;
mod copy;
mod error;
mod leases;
mod link;
mod omitted;
mod plan;
mod promote;
mod rewind;
mod run;
mod session;
mod site;
mod slice;
mod status;
mod switchover;
mod users;

pub use config::{Event, EventKind, Mirror, Replace};
pub use error::with_source_flags;
pub use promote::{Promotion, promote};
pub use run::run;
pub use status::{Promotable, Status, status};
pub use switchover::Switchover;
