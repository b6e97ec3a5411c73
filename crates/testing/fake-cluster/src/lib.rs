//! A scriptable fake cluster for testing the client and kvctl. Its nodes serve real gRPC from one
//! shared in-memory [`Store`].
//!
//! [`FakeCluster::start`] binds free ports and serves them on a dedicated thread, so both
//! synchronous and asynchronous tests can use it. Tests inject failures with a script of [`Step`]s,
//! and use [`State`] to configure the nodes and inspect the requests received. New API methods are
//! implemented in `node.rs`.
//!
//! Use this crate only as a dev-dependency. Its only dependency in the workspace is
//! `quorate-proto`.

mod cluster;
mod keyspaces;
mod node;
mod pipeline;
mod state;
mod store;

pub use cluster::FakeCluster;
pub use node::NOT_SERVED;
pub use state::{CLUSTER, Calls, HISTORY, REQUEST_ID, SeenWrite, State, Step, VERSION, failure};
pub use store::{Row, Store};
