//! Connects the methods of the `Crdt` service to the retry loop.

use std::slice;

use bytes::Bytes;
use quorate_proto::v1::explain_request::Operation;
use quorate_proto::v1::{self, Copies, Receipt, RouteHint};
use tonic::{Request, Response, Status};

use crate::attempt::explain_unknown_method;
use crate::channel::Channel;
use crate::retry::RetryClass;
use crate::rpc::{Answer, Rpc};
use crate::stub;

/// A request of the `Crdt` service.
pub(super) trait CrdtRpc: Rpc<Answer: Observed> {
    const CLASS: RetryClass;
    const IS_THRESHOLD: bool;

    fn seen_mut(&mut self) -> Option<&mut Vec<Bytes>> {
        None
    }
}

/// A response that tells which updates its replicas had.
pub(super) trait Observed {
    /// Returns the receipt and the `seen` value of each shard.
    fn observed(&self) -> (&[Receipt], &[Bytes]);
}

macro_rules! rpc {
    ($method:ident($request:ident) -> $response:ident, $class:ident $(, $seen:ident)?) => {
        rpc!($method($request) -> $response, $class $(, $seen)?; |it| Some(&it.key));

        impl Observed for v1::$response {
            fn observed(&self) -> (&[Receipt], &[Bytes]) {
                (self.receipt.as_slice(), slice::from_ref(&self.seen))
            }
        }
    };
    (
        $method:ident($request:ident) -> $response:ident, $class:ident $(, $seen:ident)?;
        |$it:pat_param| $key:expr
    ) => {
        impl Rpc for v1::$request {
            type Answer = v1::$response;

            fn may_wait(&self) -> bool {
                may_wait!($method, self)
            }

            async fn send(
                channel: Channel,
                request: Request<Self>,
            ) -> Result<Response<Self::Answer>, Status> {
                stub::crdt(channel).$method(request).await.map_err(explain_unknown_method)
            }

            fn key(&self) -> Option<&Bytes> {
                let $it = self;
                $key
            }

            fn keyspace(&self) -> &str {
                &self.keyspace
            }

            fn set_route(&mut self, _route: Option<RouteHint>) {}
        }

        impl CrdtRpc for v1::$request {
            const CLASS: RetryClass = RetryClass::$class;
            const IS_THRESHOLD: bool = matches!(stringify!($method).as_bytes(), b"await_threshold");

            $(fn seen_mut(&mut self) -> Option<&mut Vec<Bytes>> {
                Some(&mut self.$seen)
            })?
        }

        impl Answer for v1::$response {
            fn receipt(&self) -> Option<&Receipt> {
                self.observed().0.first()
            }
        }
    };
}

macro_rules! may_wait {
    (update, $request:ident) => {
        needs_others($request.copies)
    };
    (read, $request:ident) => {
        $request.exact || needs_others($request.reads)
    };
    (list_keys, $request:ident) => {
        may_wait!(read, $request)
    };
    (explain, $request:ident) => {
        false
    };
    ($_method:ident, $request:ident) => {
        true
    };
}

fn needs_others(copies: Option<Copies>) -> bool {
    copies.is_some_and(|copies| copies.count > 1 || copies.rule != 0)
}

rpc!(update(UpdateRequest) -> UpdateResponse, SessionlessWrite, seen);
rpc!(read(ReadRequest) -> ReadResponse, Read, seen);
rpc!(await_threshold(AwaitThresholdRequest) -> AwaitThresholdResponse, Read, seen);
rpc!(seal(SealRequest) -> SealResponse, SessionlessWrite);
rpc!(erase(EraseRequest) -> EraseResponse, SessionlessWrite, seen);
rpc!(reclaim_rights(ReclaimRightsRequest) -> ReclaimRightsResponse, SessionlessWrite);
rpc!(list_keys(ListKeysRequest) -> ListKeysResponse, Read, seen; |_| None);
// Routed like the operation itself, because availability depends on the node.
rpc!(explain(ExplainRequest) -> ExplainResponse, Read; |it| match it.operation.as_ref()? {
    Operation::Update(request) => request.key(),
    Operation::Read(request) => request.key(),
    Operation::ListKeys(request) => request.key(),
    Operation::AwaitThreshold(request) => request.key(),
    Operation::Seal(request) => request.key(),
    Operation::Erase(request) => request.key(),
});

impl Observed for v1::ListKeysResponse {
    fn observed(&self) -> (&[Receipt], &[Bytes]) {
        (&self.receipts, &self.seen)
    }
}

impl Observed for v1::ExplainResponse {
    fn observed(&self) -> (&[Receipt], &[Bytes]) {
        (&[], &[])
    }
}
