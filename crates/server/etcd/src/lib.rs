//! Serves etcd's v3 API from a keyspace.
//!
//! A node has one [`EtcdShards`], which reaches the shard of any etcd keyspace and serves its
//! peers, and one [`EtcdApi`] for each listener. Messages enter and leave encoded, so that gRPC and
//! the JSON gateway share every handler. What a request does is decided by the state machine.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `api` | The entry points of a listener |
//! | `keyspace` | What its handlers share: the middleware, the shard and response headers |
//! | `kv`, `lease`, `cluster`, `watch` | The handlers |
//! | `outline`, `transfer` | Large responses, which are read and encoded as they are sent |
//! | `access` | The permissions and audit descriptions of requests |
//! | [`status`] | etcd's codes and texts for failures |
//! | [`json`] | The routes and the encoding of the gateway |
//! | `shards` | Reading a replica, and writing on the leader, wherever they are |
//! | `metrics` | Metrics |

mod access;
mod api;
mod cluster;
pub mod json;
mod keyspace;
mod kv;
mod lease;
mod metrics;
mod outline;
mod shards;
pub mod status;
mod transfer;
mod watch;

pub use api::{EtcdApi, is_streaming, method_at};
pub use keyspace::{Messages, Reply, StreamOrigin};
pub use metrics::EtcdMetrics;
pub use shards::EtcdShards;
