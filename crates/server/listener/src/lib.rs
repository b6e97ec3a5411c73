//! The gRPC listeners of a node: everything between a TCP socket and a service handler.
//!
//! | Stage | Module |
//! |---|---|
//! | Accept a connection and run HTTP/2 on it | `server` |
//! | Limit the number and lifetime of connections | `limiter` |
//! | Complete the TLS handshake and check request headers | `acceptor`, `protocol` |
//! | Limit the memory and time that bodies use | `bodies` |
//! | Pass each request to its service | `dispatch`, `history` |
//! | Run a connection's requests on one task and coalesce its writes | `executor`, `cork` |

mod acceptor;
mod auth;
mod bodies;
mod cork;
mod dispatch;
mod executor;
mod health;
mod history;
mod limiter;
mod metrics;
mod protocol;
mod reflection;
mod resets;
mod server;

pub use acceptor::ConnectionAcceptor;
pub use bodies::BodyBudget;
pub use limiter::{EVICTED_MAX, PENDING_MAX, peer_connections_max};
pub use metrics::ListenerMetrics;
pub use server::{HEALTH_SERVICES, Services, serve_clients, serve_peers};
