//! The HTTP API, as a translation to the gRPC API. It has no sockets and no access to data: every
//! request becomes calls of a [`Backend`], so it passes the same checks as gRPC.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `request`, `query` | Routes and parameters |
//! | `keys`, `conditions`, `list`, `prefix`, `watch` | Plain keys |
//! | `retry` | Idempotency keys, and failures of requests that may be repeated |
//! | [`json`], `openapi` | Methods as JSON, and their description |
//! | [`browser`] | The console's files, and protection from other sites |
//! | `backend`, `response`, `error` | Calls, responses and failures |

mod backend;
pub mod browser;
mod conditions;
mod error;
pub mod json;
mod keys;
mod list;
mod openapi;
mod prefix;
mod query;
mod request;
mod response;
mod retry;
#[cfg(test)]
mod tests;
mod watch;

pub use backend::{Backend, Messages};
pub use error::{HttpError, http_status};
pub use request::ApiRequest;
pub use response::{Content, json_response};
pub use retry::failure_response;
