//! What an etcd listener serves to methods other than POST. None of it needs a user.

use bytes::Bytes;
use hyper::http::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::{Method, Response, StatusCode};
use quorate_auth::Caller;
use quorate_config::EtcdVersion;
use quorate_etcd::{EtcdApi, json::method_at};
use quorate_proto::etcdserverpb::AlarmType;
use quorate_tls::TlsStatus;
use serde_json::json;

use crate::payload::Payload;

pub(super) const JSON: HeaderValue = HeaderValue::from_static("application/json");
const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
const METRICS: HeaderValue =
    HeaderValue::from_static("application/openmetrics-text; version=1.0.0; charset=utf-8");

/// The checks of etcd's probes.
const CHECKS: [(&str, &str); 5] = [
    ("/livez", "serializable_read"),
    ("/readyz", "data_corruption"),
    ("/readyz", "serializable_read"),
    ("/readyz", "linearizable_read"),
    ("/readyz", "non_learner"),
];

pub(super) async fn serve(
    api: &EtcdApi,
    version: EtcdVersion,
    caller: &Caller,
    head: &Parts,
) -> Response<Payload> {
    let path = head.uri.path();
    if head.method == Method::OPTIONS {
        return preflight();
    }
    if method_at(path).is_some() || !matches!(head.method, Method::GET | Method::HEAD) {
        let mut response = page(StatusCode::METHOD_NOT_ALLOWED, TEXT, "use POST\n".into());
        response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("POST"));
        return response;
    }
    match path {
        "/version" => {
            let EtcdVersion([major, minor, _]) = version;
            let (server, cluster) = (version.to_string(), format!("{major}.{minor}.0"));
            json(
                StatusCode::OK,
                json!({ "etcdserver": server, "etcdcluster": cluster }).to_string().into(),
            )
        }
        "/health" => health(api, head).await,
        "/metrics" => metrics(api, caller).await,
        _ => probe(api, head).await,
    }
}

/// Returns whether the query has this parameter, such as `exclude=NOSPACE`.
fn has_option(head: &Parts, option: &str) -> bool {
    head.uri.query().unwrap_or_default().split('&').any(|it| it == option)
}

fn status_of(is_healthy: bool) -> StatusCode {
    if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}

/// Names only the reason of a failure, because the caller is not authenticated.
async fn read_failure(api: &EtcdApi, serializable: bool) -> Option<&'static str> {
    api.check_health(serializable).await.err().map(|failure| failure.reason().name())
}

async fn liveness_failure(api: &EtcdApi) -> Option<&'static str> {
    api.check_liveness().await.err().map(|failure| failure.reason().name())
}

async fn health(api: &EtcdApi, head: &Parts) -> Response<Payload> {
    // This was etcd's liveness probe before `/livez`.
    let is_liveness = has_option(head, "serializable=true");
    let is_checked = |it: &AlarmType| {
        let is_harmless = is_liveness && *it == AlarmType::Standby;
        !is_harmless && !has_option(head, &format!("exclude={}", it.as_str_name()))
    };
    let alarm = api.alarms().into_iter().find(is_checked);
    let reason = match alarm {
        Some(alarm) => Some(format!("ALARM {}", alarm.as_str_name())),
        None if is_liveness => liveness_failure(api).await.map(str::to_owned),
        None => read_failure(api, false).await.map(str::to_owned),
    };
    let is_healthy = reason.is_none();
    let body = json!({ "health": is_healthy.to_string(), "reason": reason.unwrap_or_default() });
    json(status_of(is_healthy), body.to_string().into())
}

/// Serves `/livez` and `/readyz`, and each of their checks below those paths.
async fn probe(api: &EtcdApi, head: &Parts) -> Response<Payload> {
    let path = head.uri.path();
    let mut checks = Vec::new();
    for (probe, check) in CHECKS {
        if path == probe || path == format!("{probe}/{check}") {
            checks.push(check);
        }
    }
    if checks.is_empty() {
        let hint = "not found; this port serves etcd's v3 API, over gRPC and at POST /v3/...\n";
        return page(StatusCode::NOT_FOUND, TEXT, hint.into());
    }
    checks.retain(|check| !has_option(head, &format!("exclude={check}")));
    let mut lines = String::new();
    for check in checks {
        let failure = match check {
            "data_corruption" => api.alarms().contains(&AlarmType::Corrupt).then_some("CORRUPT"),
            // A node without a vote serves every request too.
            "non_learner" => None,
            "linearizable_read" if api.alarms().contains(&AlarmType::Standby) => Some("STANDBY"),
            _ if path.starts_with("/livez") => liveness_failure(api).await,
            _ => read_failure(api, check == "serializable_read").await,
        };
        if let Some(reason) = failure {
            let text = format!("{lines}[-]{check} failed: {reason}\n");
            return page(status_of(false), TEXT, text.into());
        }
        lines.extend(["[+]", check, " ok\n"]);
    }
    if !has_option(head, "verbose") && !has_option(head, "verbose=true") {
        lines.clear();
    }
    page(status_of(true), TEXT, (lines + "ok\n").into())
}

/// Has the same requirements as the page of `--metrics-listen`.
async fn metrics(api: &EtcdApi, caller: &Caller) -> Response<Payload> {
    if !matches!(caller.tls_status, TlsStatus::NotRequired | TlsStatus::Verified(_)) {
        let reason = "the metrics need TLS, and with --client-ca a valid certificate\n";
        return page(StatusCode::FORBIDDEN, TEXT, reason.into());
    }
    match api.metrics().await {
        Ok(text) => page(StatusCode::OK, METRICS, text.into()),
        Err(error) => page(StatusCode::INTERNAL_SERVER_ERROR, TEXT, error.to_string().into()),
    }
}

/// Answers a browser whose origin is allowed.
fn preflight() -> Response<Payload> {
    let mut response = page(StatusCode::OK, TEXT, Bytes::new());
    response.headers_mut().extend([
        (header::ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("GET, POST")),
        (
            header::ACCESS_CONTROL_ALLOW_HEADERS,
            HeaderValue::from_static("authorization, content-type"),
        ),
    ]);
    response
}

pub(super) fn json(code: StatusCode, text: Bytes) -> Response<Payload> {
    page(code, JSON, text)
}

fn page(code: StatusCode, kind: HeaderValue, text: Bytes) -> Response<Payload> {
    let length = HeaderValue::from(text.len());
    let mut response = Response::new(Payload::Plain(text));
    *response.status_mut() = code;
    response.headers_mut().extend([
        (header::CONTENT_TYPE, kind),
        (header::CONTENT_LENGTH, length),
        (header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    ]);
    response
}
