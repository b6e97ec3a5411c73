//! How the requests of the Crdt service are forwarded.

use quorate_proto::v1::crdt_change::Action;
use quorate_proto::v1::crdt_client::CrdtClient;
use quorate_proto::v1::{self as wire, Copies, CopiesRule, CrdtChange};
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::ConnectionClass::{self, Coordinated, Unary, Waiting};
use super::{Forward, LostResponse};

/// Each row ends with the connection that carries the request.
macro_rules! forwarded {
    ($($function:ident($request:ident) -> $response:ident, $loss:ident,
        |$it:ident| $class:expr;)+) => {$(
        impl Forward for wire::$request {
            type Response = wire::$response;
            const ON_LOSS: LostResponse = LostResponse::$loss;

            fn is_idempotent(&self) -> bool {
                Self::ON_LOSS == LostResponse::Read
            }

            fn connection(&self) -> ConnectionClass {
                let $it = self;
                $class
            }

            async fn call(
                &self,
                channel: Channel,
                head: Request<()>,
            ) -> Result<Self::Response, Status> {
                let request = head.map(|()| self.clone());
                Ok(CrdtClient::new(channel).$function(request).await?.into_inner())
            }
        }
    )+};
}

forwarded! {
    update(UpdateRequest) -> UpdateResponse, Write,
        |it| class(is_several(it.copies), !it.seen.is_empty() || it.changes.iter().any(may_wait));
    read(ReadRequest) -> ReadResponse, Read,
        |it| class(it.exact || is_several(it.reads), !it.seen.is_empty());
    list_keys(ListKeysRequest) -> ListKeysResponse, Read,
        |it| class(it.exact || is_several(it.reads), !it.seen.is_empty());
    await_threshold(AwaitThresholdRequest) -> AwaitThresholdResponse, Read,
        |it| class(false, !it.no_wait || !it.seen.is_empty());
    explain(ExplainRequest) -> ExplainResponse, Read, |_it| Unary;
    seal(SealRequest) -> SealResponse, Write, |_it| Coordinated;
    erase(EraseRequest) -> EraseResponse, Write, |_it| Coordinated;
    reclaim_rights(ReclaimRightsRequest) -> ReclaimRightsResponse, Write, |_it| Coordinated;
}

fn class(needs_several: bool, may_wait: bool) -> ConnectionClass {
    match (needs_several, may_wait) {
        (true, _) => Coordinated,
        (false, true) => Waiting,
        (false, false) => Unary,
    }
}

fn is_several(copies: Option<Copies>) -> bool {
    copies.is_some_and(|it| it.count > 1 || it.rule() != CopiesRule::Unspecified)
}

/// A change may wait for the updates of its context, or for escrow rights.
fn may_wait(change: &CrdtChange) -> bool {
    !change.context.is_empty() || matches!(change.action, Some(Action::Increment(..0)))
}
