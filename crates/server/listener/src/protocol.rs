//! The headers of a gRPC call, and the rejection of other HTTP/2 requests. tonic checks neither
//! method nor type.

use hyper::http::header::{ALLOW, CONTENT_TYPE};
use hyper::http::request::Parts;
use hyper::http::{HeaderName, HeaderValue, Method, Response, StatusCode};
use quorate_proto::v1::{Failure, Reason};
use quorate_router::context;
use quorate_transport::FORWARD_PROOF_HEADER;
use tonic::{Code, Status};

const GRPC: &[u8] = b"application/grpc";

// Every request is searched for these headers. A lookup by a string would parse it each time.
pub(crate) static REQUEST_ID: HeaderName = HeaderName::from_static(context::REQUEST_ID);
pub(crate) static FORWARD_PROOF: HeaderName = HeaderName::from_static(FORWARD_PROOF_HEADER);
pub(crate) static ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");

/// Why a request is not a gRPC call.
#[derive(Clone, Copy)]
pub(crate) enum NotGrpc {
    Method,
    ContentType,
}

impl NotGrpc {
    /// Returns `None` for a gRPC call.
    pub(crate) fn of(request: &Parts) -> Option<Self> {
        if request.method != Method::POST {
            return Some(Self::Method);
        }
        (!request.headers.get(CONTENT_TYPE).is_some_and(is_grpc)).then_some(Self::ContentType)
    }

    pub(crate) fn status(self) -> Status {
        Status::invalid_argument(match self {
            Self::Method => "this port serves gRPC: the method must be POST",
            Self::ContentType => "this port serves gRPC: the content-type must be application/grpc",
        })
    }

    /// Sets an HTTP error status. Other HTTP clients would take the 200 of gRPC for success.
    pub(crate) fn set_http_status<B>(self, response: &mut Response<B>) {
        *response.status_mut() = match self {
            Self::Method => {
                response.headers_mut().insert(ALLOW, HeaderValue::from_static("POST"));
                StatusCode::METHOD_NOT_ALLOWED
            }
            Self::ContentType => StatusCode::UNSUPPORTED_MEDIA_TYPE,
        };
    }
}

/// Returns the response to a gRPC call on a port that `serves` something else. Without its details,
/// a client would take it for that of a node that is too old for the method.
pub fn wrong_port(serves: &str) -> Response<()> {
    let message = format!(
        "this port serves {serves}, not Quorate's gRPC API; use the port of the node's --listen, \
         which is 7401 by default"
    );
    let details = Failure::of(Reason::NotOffered, message.clone()).to_details("");
    Status::with_details(Code::Unimplemented, message, details).into_http()
}

/// Accepts a subtype or parameters, as in `application/grpc+proto`, but not gRPC-Web.
fn is_grpc(content_type: &HeaderValue) -> bool {
    content_type.as_bytes().split_at_checked(GRPC.len()).is_some_and(|(start, rest)| {
        start.eq_ignore_ascii_case(GRPC) && matches!(rest, [] | [b'+' | b';' | b' ', ..])
    })
}
