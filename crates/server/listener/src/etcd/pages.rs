//! What an etcd listener serves to methods other than POST. None of it needs credentials.

use bytes::Bytes;
use hyper::http::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::{Method, Response, StatusCode};
use quorate_config::EtcdVersion;
use quorate_etcd::{EtcdApi, json::method_at};
use serde_json::json;

use crate::dispatch::Payload;

pub(super) const JSON: HeaderValue = HeaderValue::from_static("application/json");
const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

pub(super) async fn serve(api: &EtcdApi, version: EtcdVersion, head: &Parts) -> Response<Payload> {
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
        "/health" => {
            let mut options = head.uri.query().unwrap_or_default().split('&');
            let (code, reason) = health(api, options.any(|it| it == "serializable=true")).await;
            let health = code.is_success().to_string();
            json(
                code,
                json!({ "health": health, "reason": reason.unwrap_or_default() })
                    .to_string()
                    .into(),
            )
        }
        "/livez" | "/readyz" => {
            let (code, reason) = health(api, path == "/livez").await;
            page(code, TEXT, format!("{}\n", reason.unwrap_or("ok")).into())
        }
        _ => {
            let hint = "not found; this port serves etcd's v3 API, over gRPC and at POST /v3/...\n";
            page(StatusCode::NOT_FOUND, TEXT, hint.into())
        }
    }
}

/// Names only the reason of a failure, because the caller is not authenticated.
async fn health(api: &EtcdApi, serializable: bool) -> (StatusCode, Option<&'static str>) {
    match api.check_health(serializable).await {
        Ok(()) => (StatusCode::OK, None),
        Err(failure) => (StatusCode::SERVICE_UNAVAILABLE, Some(failure.reason().name())),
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
