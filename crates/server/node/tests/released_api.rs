//! Checks that programs written against a released Rust API still compile.
//!
//! `tests/frozen/rust_api.py` generates the code for what each release adds. Nothing calls it, so
//! it is only type-checked. A compiler error in it means that `quorate-client`, `quorate-proto`,
//! `quorate-raft` or `quorate-node` has a breaking change: restore the item, as a deprecated alias
//! if it was renamed. Never edit the generated files.

#[allow(warnings, unused, clippy::all, clippy::pedantic)]
mod interface_2 {
    use crate::ext;

    include!("../../../../tests/frozen/interface-2/rust/api.rs");
}

#[allow(warnings, unused, clippy::all, clippy::pedantic)]
mod interface_3 {
    use crate::ext;

    include!("../../../../tests/frozen/interface-3/rust/api.rs");
}

#[allow(warnings, unused, clippy::all, clippy::pedantic)]
mod interface_4 {
    use crate::ext;

    include!("../../../../tests/frozen/interface-4/rust/api.rs");
}

#[allow(warnings, unused, clippy::all, clippy::pedantic)]
mod interface_5 {
    use crate::ext;

    include!("../../../../tests/frozen/interface-5/rust/api.rs");
}

#[allow(warnings, unused, clippy::all, clippy::pedantic)]
mod interface_6 {
    use crate::ext;

    include!("../../../../tests/frozen/interface-6/rust/api.rs");
}

/// Declares one module of re-exports for each crate.
macro_rules! crates {
    ($($name:ident => $items:tt)+) => {
        $(pub mod $name { pub use ::$items; })+
    };
}

/// Items of other crates that occur in released signatures.
///
/// The generated code names them `ext::CRATE::Item`, after the crate that defined them at the time
/// of the release. When an item moves, update its path on the right and keep its name with `as`.
mod ext {
    crates! {
        quorate_auth => { quorate_auth::AuthMetrics }
        quorate_bugs => { quorate_bugs::Bugs }
        quorate_config => { quorate_config::{Config, LogStore} }
        quorate_engine => { quorate_multiraft::{EngineMetrics, OpenReplicaError} }
        quorate_machine => { quorate_state_machine::{ApplyError, SessionId} }
        quorate_multiraft => { quorate_multiraft::{EngineMetrics, OpenReplicaError} }
        quorate_router => { quorate_router::metrics::ServiceMetrics }
        quorate_service => { quorate_router::metrics::ServiceMetrics }
        quorate_state_machine => { quorate_state_machine::{ApplyError, SessionId} }
        quorate_storage => { quorate_storage::StorageError }
        quorate_store => { quorate_router::metrics::ServiceMetrics }
        quorate_tls => { quorate_tls::Acceptor }

        bytes => { bytes::{Buf, BufMut, Bytes} }
        futures_core => { futures::{Stream, stream::BoxStream} }
        http => { tonic::codegen::http::{Request, Response, Uri} }
        http_body => { tonic::codegen::Body }
        prometheus_client => { prometheus_client::metrics::counter::Counter }
        prost => {
            prost::encoding::{DecodeContext, WireType},
            prost::{DecodeError, Message, UnknownEnumValue},
        }
        prost_types => { prost_types::{Duration, Timestamp} }
        serde_core => { serde::Serialize }
        tokio => { tokio::net::TcpListener }
        tonic => {
            tonic::body::Body,
            tonic::client::GrpcService,
            tonic::codec::{Codec, CompressionEncoding, Encoder},
            tonic::codegen::{InterceptedService, StdError},
            tonic::server::NamedService,
            tonic::service::Interceptor,
            tonic::transport::{Channel, Endpoint, Error},
            tonic::{Code, IntoRequest, IntoStreamingRequest, Request, Response, Status, Streaming},
        }
        tonic_prost => { tonic_prost::ProstDecoder }
        tower_service => { tonic::codegen::Service }
        tracing_core => { tracing::{Event, Level} }
    }
}
