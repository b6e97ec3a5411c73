//! The listeners of a node: everything between a TCP socket and a service handler.
//!
//! | Stage | Module |
//! |---|---|
//! | Accept a connection and run HTTP on it | `server`, `connection` |
//! | Limit the number and lifetime of connections, and their streams | `limiter` |
//! | Complete the TLS handshake and check request headers | `acceptor`, `authority`, `protocol` |
//! | Limit the memory and time that bodies use, also once decoded | `bodies` |
//! | Apply these limits to each request, in one order | `entrance` |
//! | Pass each request to its service | `dispatch`, `history`, `etcd`, `http`, `payload` |
//! | Run a connection's requests on one task and coalesce its writes | `executor`, `cork` |

mod acceptor;
mod auth;
mod authority;
mod bodies;
mod connection;
mod cork;
mod dispatch;
mod entrance;
mod etcd;
mod executor;
mod health;
mod history;
mod http;
mod limiter;
mod metrics;
mod payload;
mod protocol;
mod reflection;
mod resets;
mod server;
mod stream_body;

pub use acceptor::ConnectionAcceptor;
pub use bodies::BodyBudget;
pub use etcd::EtcdRoutes;
pub use http::HttpRoutes;
pub use limiter::files::OpenFiles;
pub use limiter::{EVICTED_MAX, peer_connections_max};
pub use metrics::ListenerMetrics;
pub use protocol::wrong_port;
pub use server::{Listener, Services, serve_clients, serve_etcd, serve_http, serve_peers};
