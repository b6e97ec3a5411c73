//! How the requests of the Crdt service are forwarded.

use quorate_proto::v1::crdt_change::Action;
use quorate_proto::v1::crdt_client::CrdtClient;
use quorate_proto::v1::{self as wire, Copies, CopiesRule, CrdtChange, Failure, Reason};
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::{Forward, LostResponse, Patience};
use crate::connections::Pool;

/// Each row ends with whether the request may wait for other replicas or for updates.
macro_rules! forwarded {
    ($($function:ident($request:ident) -> $response:ident, $loss:ident,
        |$it:ident| $may_wait:expr;)+) => {$(
        #[tonic::async_trait]
        impl Forward for wire::$request {
            type Response = wire::$response;
            const ON_LOSS: LostResponse = LostResponse::$loss;

            fn is_idempotent(&self) -> bool {
                Self::ON_LOSS == LostResponse::Read
            }

            fn pool(&self) -> Pool {
                let $it = self;
                if $may_wait { Pool::Long } else { Pool::Short }
            }

            fn patience(&self) -> Patience {
                Patience::WHOLE
            }

            fn may_try_another(&self, failure: &Failure) -> bool {
                another_writer_may_serve(failure)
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
        |it| is_several(it.copies) || !it.seen.is_empty() || it.changes.iter().any(may_wait);
    read(ReadRequest) -> ReadResponse, Read,
        |it| it.exact || is_several(it.reads) || !it.seen.is_empty();
    list_keys(ListKeysRequest) -> ListKeysResponse, Read,
        |it| it.exact || is_several(it.reads) || !it.seen.is_empty();
    await_threshold(AwaitThresholdRequest) -> AwaitThresholdResponse, Read,
        |it| !it.no_wait || !it.seen.is_empty();
    explain(ExplainRequest) -> ExplainResponse, Read, |_it| false;
    seal(SealRequest) -> SealResponse, Write, |_it| true;
    erase(EraseRequest) -> EraseResponse, Write, |_it| true;
    reclaim_rights(ReclaimRightsRequest) -> ReclaimRightsResponse, Write, |_it| true;
}

/// Whether a failure is due to one writer, which has not applied the request.
#[must_use]
pub fn another_writer_may_serve(failure: &Failure) -> bool {
    match failure.reason() {
        Reason::NoLeader => failure.only_this_node,
        Reason::TokenAhead | Reason::ReplicaDamaged | Reason::JournalFull | Reason::DiskFull => {
            true
        }
        _ => false,
    }
}

fn is_several(copies: Option<Copies>) -> bool {
    copies.is_some_and(|it| it.count > 1 || it.rule() != CopiesRule::Unspecified)
}

/// A change may wait for the updates of its context, or for escrow rights.
fn may_wait(change: &CrdtChange) -> bool {
    !change.context.is_empty() || matches!(change.action, Some(Action::Increment(..0)))
}
