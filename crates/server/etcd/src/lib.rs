//! Serves etcd's v3 API from a keyspace.
//!
//! A node has one [`EtcdShards`], which reaches the shard of any etcd keyspace and serves its
//! peers, and one [`EtcdApi`] for each listener. Messages enter and leave encoded, so that gRPC and
//! the JSON gateway share every handler. What a request does is decided by the state machine.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `api`, `methods` | The entry points of a listener |
//! | `keyspace` | What its handlers share: the middleware, the shard and response headers |
//! | `kv`, `lease`, `cluster`, `alarms`, `users`, `watch`, `election`, `snapshot` | The handlers |
//! | `deletion` | A DeleteRange that runs in parts |
//! | `range_stream` | The request of RangeStream |
//! | `ongoing` | What streams and long requests share: their retries, and what ends them |
//! | `outline`, `transfer` | Large responses, which are read and encoded as they are sent |
//! | `access` | The permissions and audit descriptions of requests |
//! | [`status`] | etcd's codes and texts for failures |
//! | [`json`] | The routes and the encoding of the gateway |
//! | `shards` | Reading a replica, and writing on the leader, wherever they are |
//! | `metrics`, `exporter` | Quorate's metrics, and those with etcd's names |

mod access;
mod alarms;
mod api;
mod cluster;
mod deletion;
mod election;
mod exporter;
pub mod json;
mod keyspace;
mod kv;
mod lease;
mod methods;
mod metrics;
mod ongoing;
mod outline;
mod range_stream;
mod shards;
mod snapshot;
pub mod status;
mod transfer;
mod users;
mod watch;

pub use api::EtcdApi;
pub use exporter::{CountedCall, NodeSeries};
pub use keyspace::{Messages, Reply};
pub use methods::{is_long_lived, is_streaming, method_at};
pub use metrics::EtcdMetrics;
pub use ongoing::StreamOrigin;
pub use shards::EtcdShards;
