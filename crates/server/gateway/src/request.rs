//! The routes under `/v1`.

use std::time::Duration;

use bytes::Bytes;
use percent_encoding::percent_decode_str;
use quorate_auth::{Access, AccessRule, AuditVerb};
use quorate_proto::limits::{DECODE_BYTES_MAX, TIMEOUT_DEFAULT, TIMEOUT_MAX, VALUE_BYTES_CEILING};
use quorate_proto::method::Method;
use quorate_proto::v1::{Failure, Outcome, Reason};
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{HeaderMap, Response};

use crate::backend::{Backend, first};
use crate::conditions::Conditions;
use crate::error::HttpError;
use crate::keys::{KeyRequest, KeyWrite};
use crate::query::{self, Query};
use crate::response::{Content, JSON, whole};
use crate::retry::{self, IDEMPOTENCY_KEY};
use crate::{json, list, prefix, watch};

/// The limit on a login, which anyone may send, and on a body that is ignored.
const SMALL_BYTES_MAX: usize = 64 << 10;

/// Ignoring one of these would store what the sender did not mean to.
const REFUSED_HEADERS: [&str; 3] = ["Content-Range", "Content-Encoding", "If-Unmodified-Since"];

const NO_SUCH_PATH: &str = "no such path; this port serves the console at /, and /v1/kv/KEY, \
    /v1/kv?prefix=, /v1/watch?prefix=, /v1/rpc/SERVICE/METHOD and /v1/openapi.json; a proxy must \
    remove its own prefix from the path";

enum Route {
    Key(Bytes),
    List,
    DeletePrefix,
    Watch,
    Rpc,
}

/// A request of the HTTP API whose body has not been read.
pub struct ApiRequest<'a> {
    /// The method that it calls.
    pub method: Method,
    /// How long it may take.
    pub timeout: Duration,
    route: Route,
    query: Query,
    headers: &'a HeaderMap,
}

impl<'a> ApiRequest<'a> {
    /// Finds the route.
    ///
    /// # Errors
    /// The path, the HTTP method or a parameter is unknown.
    pub fn parse(head: &'a Parts) -> Result<Self, HttpError> {
        let path = head.uri.path().strip_prefix("/v1/").unwrap_or_default();
        let (resource, rest) = path.split_once('/').unwrap_or((path, ""));
        let key = || Route::Key(percent_decode_str(rest).collect());
        let query = head.uri.query().unwrap_or_default();
        let has_prefix = query.split('&').any(|it| it.starts_with("prefix="));
        let (route, method, parameters) = match (resource, rest, head.method.as_str()) {
            ("kv", "", "GET" | "HEAD") => (Route::List, Method::Scan, query::LIST),
            ("kv", "", "DELETE") if has_prefix => {
                (Route::DeletePrefix, Method::Commit, query::DELETE_PREFIX)
            }
            ("kv", _, "GET" | "HEAD") => (key(), Method::Get, query::GET),
            ("kv", _, "PUT") => (key(), Method::Put, query::PUT),
            ("kv", _, "PATCH") => (key(), Method::Expire, query::PATCH),
            ("kv", _, "DELETE") => (key(), Method::Delete, query::DELETE),
            ("kv", ..) => return Err(HttpError::wrong_method("GET, HEAD, PUT, PATCH, DELETE")),
            ("watch", "", "GET") => (Route::Watch, Method::Watch, query::WATCH),
            ("watch", "", _) => return Err(HttpError::wrong_method("GET")),
            ("rpc", _, "POST") => (Route::Rpc, unary_method(rest)?, query::RPC),
            ("rpc", ..) => return Err(HttpError::wrong_method("POST")),
            _ => return Err(HttpError::not_found(NO_SUCH_PATH)),
        };
        check_headers(&head.headers, &route, method)?;
        let query = Query::parse(query, parameters)?;
        let timeout = query.duration("timeout")?.unwrap_or(TIMEOUT_DEFAULT).min(TIMEOUT_MAX);
        Ok(Self { method, timeout, route, query, headers: &head.headers })
    }

    /// Returns whether the timeout applies to each call, because their number has no limit.
    #[must_use]
    pub fn is_timed_per_call(&self) -> bool {
        matches!(self.route, Route::DeletePrefix)
    }

    /// Checks the announced or received size of the body.
    ///
    /// # Errors
    /// It is too large.
    pub fn check_size(&self, bytes: u64) -> Result<(), HttpError> {
        let (limit, note) = match self.route {
            Route::Key(_) if self.method == Method::Put => {
                (VALUE_BYTES_CEILING, ", the most that --max-value-size can allow")
            }
            Route::Rpc if AccessRule::of(self.method).access != Access::Password => {
                (DECODE_BYTES_MAX, "")
            }
            _ => (SMALL_BYTES_MAX, ""),
        };
        if bytes <= limit as u64 {
            return Ok(());
        }
        let message = format!("the body is longer than {limit} bytes{note}");
        Err(Failure { limit: limit as u64, ..Failure::of(Reason::TooLarge, message) }.into())
    }

    /// Executes the request.
    ///
    /// # Errors
    /// It is invalid, or a method failed.
    pub async fn serve(
        &self,
        body: Bytes,
        backend: &dyn Backend,
    ) -> Result<Response<Content>, HttpError> {
        let Self { method, ref query, headers, .. } = *self;
        let response = match &self.route {
            Route::Watch => return watch::watch(backend, query, headers).await,
            Route::List => list::list(backend, query, self.timeout).await?,
            // `curl -X DELETE -d keyspace=a` would delete the key in another keyspace.
            Route::Key(_) if method == Method::Delete && !is_blank(&body) => {
                let message = "DELETE takes no body; use parameters in the URL, and If-Match";
                return Err(HttpError::invalid("", message));
            }
            Route::Key(_) if method == Method::Expire && !is_blank(&body) => {
                let message = "PATCH changes only the TTL and takes no body; use ttl=5m in the URL";
                return Err(HttpError::invalid("", message));
            }
            Route::DeletePrefix if !is_blank(&body) => {
                return Err(HttpError::invalid("", "DELETE takes no body; use the URL"));
            }
            Route::DeletePrefix => prefix::delete(backend, query).await?,
            Route::Key(key) => {
                let request = KeyRequest {
                    backend,
                    key: key.clone(),
                    query,
                    conditions: Conditions::parse(headers)?,
                };
                let keyed = || retry::session(headers);
                match method {
                    Method::Get => request.get().await?,
                    Method::Put => request.write(KeyWrite::Put(body), keyed()?).await?,
                    Method::Expire => request.write(KeyWrite::Expire, keyed()?).await?,
                    _ => request.write(KeyWrite::Delete, keyed()?).await?,
                }
            }
            Route::Rpc => {
                // The request may be the retry of a write with a session.
                let request = json::decode_request(method, &body).map_err(|it| {
                    HttpError::invalid("", it.message()).with_outcome(Outcome::AttemptNotApplied)
                })?;
                drop(body);
                let request = retry::with_key(request, method, headers)?;
                let response = first(&mut backend.call(method, request).await?).await?;
                whole(
                    JSON,
                    json::run(response.len(), move || json::encode_response(method, response))
                        .await?,
                )
            }
        };
        Ok(response.map(Content::Whole))
    }

    /// Removes the outcome from the failure of a read.
    #[must_use]
    pub fn conclude(&self, error: HttpError) -> HttpError {
        match AccessRule::of(self.method).verb {
            AuditVerb::Read => error.with_outcome(Outcome::Unspecified),
            _ => error,
        }
    }
}

/// Refuses the headers that restrict a request, unless the route honours them.
fn check_headers(headers: &HeaderMap, route: &Route, method: Method) -> Result<(), HttpError> {
    let is_given = |name: &&str| headers.get_all(*name).iter().any(|it| it != "identity");
    if let Some(name) = REFUSED_HEADERS.into_iter().find(is_given) {
        return Err(HttpError::invalid(name, format!("the header {name} is not supported")));
    }
    const CONDITION: &str = "use /v1/kv/KEY, or a condition in the body of a method";
    let (refused, outcome): (&[_], _) = match route {
        Route::Key(_) => return Ok(()),
        // Caches add If-None-Match to reads, and accept a full response.
        _ if AccessRule::of(method).verb == AuditVerb::Read => {
            (&[("If-Match", CONDITION)], Outcome::Unspecified)
        }
        Route::Rpc if retry::session_field(method).is_some() => {
            (&[("If-Match", CONDITION), ("If-None-Match", CONDITION)], Outcome::AttemptNotApplied)
        }
        _ => (
            &[
                ("If-Match", CONDITION),
                ("If-None-Match", CONDITION),
                (IDEMPOTENCY_KEY, "it is for /v1/kv/KEY, and for the methods that take a session"),
            ],
            Outcome::AttemptNotApplied,
        ),
    };
    let Some((name, remedy)) = refused.iter().find(|it| headers.contains_key(it.0)) else {
        return Ok(());
    };
    let message = format!("the header {name} is not supported on this path; {remedy}");
    Err(HttpError::invalid(name, message).with_outcome(outcome))
}

/// Returns whether a body is one that libraries send in place of none.
fn is_blank(body: &[u8]) -> bool {
    matches!(body.trim_ascii(), b"" | b"{}" | b"null")
}

fn unary_method(path: &str) -> Result<Method, HttpError> {
    let (service, name) =
        path.trim_start_matches("quorate.v1.").split_once('/').unwrap_or_default();
    let message = match Method::named(name).filter(|it| it.service() == service) {
        Some(method) if json::unary(method).is_some() => return Ok(method),
        Some(_) => format!("{name} streams; use GET /v1/kv, GET /v1/watch or gRPC"),
        None => "no such method; /v1/openapi.json lists them, such as /v1/rpc/Kv/Get".to_owned(),
    };
    Err(HttpError::not_found(message))
}

#[cfg(test)]
mod tests {
    use tonic::codegen::http::Request;

    use super::*;

    #[test]
    fn a_header_that_restricts_a_request_is_honoured_or_refused() {
        for (method, path, refused) in [
            ("PUT", "/v1/kv/a", [false; 3]),
            ("POST", "/v1/rpc/Kv/Put", [true, true, false]),
            ("POST", "/v1/rpc/Kv/Cancel", [true; 3]),
            ("POST", "/v1/rpc/Crdt/Update", [true; 3]),
            ("POST", "/v1/rpc/Leases/GrantLease", [true; 3]),
            ("DELETE", "/v1/kv?prefix=a", [true; 3]),
            ("POST", "/v1/rpc/Txn/Commit", [true, true, false]),
            ("POST", "/v1/rpc/Keyspaces/DropKeyspace", [true; 3]),
            ("POST", "/v1/rpc/Kv/Get", [true, false, false]),
            ("GET", "/v1/kv", [true, false, false]),
            ("GET", "/v1/watch", [true, false, false]),
        ] {
            let refuses = |name: &str| {
                let request = Request::builder().method(method).uri(path).header(name, "*");
                let (head, ()) = request.body(()).unwrap().into_parts();
                ApiRequest::parse(&head)
                    .inspect_err(|it| assert_eq!(it.failure.field, name))
                    .is_err()
            };
            assert_eq!(
                ["If-Match", "If-None-Match", "Idempotency-Key"].map(refuses),
                refused,
                "{path}"
            );
        }
    }
}
