//! The gRPC services of a node.
//!
//! | Module | Contents |
//! |---|---|
//! | [`middleware`] | What every request passes: authorization, admission, metrics, error mapping |
//! | [`kv`] | The Kv service, which converts requests and calls [`quorate_router::Store`] |
//! | [`txn`] | The Txn service |
//! | [`history`] | The History service: cuts and watches |
//! | [`leases`] | The Leases and Locks services |
//! | [`crdt`] | The Crdt service |
//! | [`backup`] | The Backup service: holds, modes, imports and the checkpoints of mirrors |
//! | [`direct`] | The fast path for frequent unary requests |
//! | [`cluster`] | The Cluster service: node status, leader transfer, administrative requests |
//! | [`monitor`] | The Monitor service: problems, activity and events of the whole cluster |
//! | [`keyspaces`] | The Keyspaces service |
//! | [`auth`] | The Auth service, and each node's cache of the auth state |
//! | [`health`] | Liveness and readiness |
//!
//! This crate knows nothing about listeners or the command line. Routing and forwarding belong to
//! [`quorate_router`].

pub mod auth;
pub mod backup;
pub mod cluster;
pub mod crdt;
pub mod direct;
pub mod health;
pub mod history;
pub mod keyspaces;
pub mod kv;
pub mod leases;
pub mod middleware;
pub mod monitor;
pub mod txn;

#[cfg(test)]
mod tests;
