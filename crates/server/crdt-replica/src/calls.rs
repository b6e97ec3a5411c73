//! The methods of the `Journal` service: how each is served.

use quorate_crdt::replica::Phase;
use quorate_crdt::{Command, Malformed, Schema, dots_to_proto};
use quorate_proto::raft::v1::{
    ExchangeRequest, ExchangeResponse, GetHeadsRequest, GetHeadsResponse, ProposeCrdtRequest,
    TransferRightsRequest, TransferRightsResponse,
};
use quorate_proto::v1::{CrdtType, Failure, Reason};
use quorate_raft::GroupId;
use quorate_router::forward::Forward;
use quorate_router::routing::not_led;
use quorate_storage::DiskLevel;

use crate::context::EventualContext;
use crate::outbox::Urgency;
use crate::{access, proposal, wire};

/// A request to a node, which may be this one.
pub(crate) trait Call: Forward<Response: 'static> + Send + 'static {
    fn serve(
        self,
        ctx: &EventualContext,
    ) -> impl Future<Output = Result<Self::Response, Failure>> + Send;
}

impl Call for ExchangeRequest {
    async fn serve(self, ctx: &EventualContext) -> Result<Self::Response, Failure> {
        // All writes start before the first wait, so that they can share a sync.
        let mut received = Vec::new();
        for push in self.pushes {
            let writer = ctx.find(GroupId(push.shard), push.receiver);
            let push = wire::decode_push(push).map_err(invalid)?;
            received.push(writer.map(|writer| {
                let end = writer.replica.receive(&push, writer.room(), ctx.host.now_ms());
                writer.flush();
                (writer, push, end)
            }));
        }
        for (writer, _, end) in received.iter().flatten() {
            writer.wait_until(|replica| replica.is_synced(*end) || writer.is_stopped()).await;
        }
        let acks = received.into_iter().map(|received| {
            wire::encode_ack(received.map(|(writer, push, _)| writer.replica.ack(&push)))
        });
        Ok(ExchangeResponse { acks: acks.collect() })
    }
}

impl Call for GetHeadsRequest {
    async fn serve(self, ctx: &EventualContext) -> Result<Self::Response, Failure> {
        let Some(writer) = ctx.find(GroupId(self.shard), self.writer) else {
            let map = ctx.node_ctx.map.stored();
            return match map.is_some_and(|map| map.proto().is_tombstoned(self.shard, self.writer)) {
                true => Ok(GetHeadsResponse { heads: Vec::new(), gone: true }),
                false => Err(no_writer()),
            };
        };
        if self.min_index > 0 {
            // An update in progress may have checked the keyspace's mode before that index.
            writer.wait_for(|replica| replica.report(self.min_index)).await;
            let is_applied =
                || writer.local_shard().is_none_or(|it| it.watermark().index >= self.min_index);
            writer.wait_until(|replica| replica.phase() != Phase::Open || is_applied()).await;
            drop(writer.write_lock.lock().await);
        }
        let (heads, end) = writer.wait_for(|replica| replica.report(self.min_index)).await;
        writer.wait_synced(end).await;
        // The caller will wait for these updates.
        ctx.outboxes.schedule(&writer, Urgency::Immediate);
        Ok(GetHeadsResponse { heads: dots_to_proto(heads), gone: false })
    }
}

impl Call for TransferRightsRequest {
    async fn serve(self, ctx: &EventualContext) -> Result<Self::Response, Failure> {
        let Self { shard, key, to, wanted } = self;
        let has_space = ctx.node_ctx.disk.level() != DiskLevel::Critical;
        let writer = ctx.writer(GroupId(shard)).filter(|_| has_space).ok_or_else(no_writer)?;
        let keyspace = writer.local_shard().ok_or_else(no_writer)?.span.keyspace();
        // The cells of other types have no rights to give.
        let schema = Schema { keyspace, crdt_type: CrdtType::Bounded };
        let transfer = access::transfer(&writer, schema, key, to, wanted).await;
        ctx.outboxes.schedule(&writer, Urgency::Immediate);
        Ok(TransferRightsResponse { transfer: transfer.map_err(|_| no_writer())?.map(Into::into) })
    }
}

impl Call for ProposeCrdtRequest {
    async fn serve(self, ctx: &EventualContext) -> Result<Self::Response, Failure> {
        let command = Command::from_proto(self.command.unwrap_or_default()).map_err(invalid)?;
        let crdt_type = ctx.node_ctx.map.get().and_then(|it| it.proto().crdt_type_of(self.shard));
        let outcome = match crdt_type {
            Some(_) => proposal::propose(&ctx.node_ctx, GroupId(self.shard), &command).await,
            None => Err(not_led(GroupId(self.shard))),
        };
        Ok(wire::encode_outcome(outcome.map_err(|failure| ctx.node_ctx.complete(failure))))
    }
}

fn invalid(error: Malformed) -> Failure {
    Failure::of(Reason::BadRequest, error.to_string())
}

fn no_writer() -> Failure {
    Failure::of(Reason::NoLeader, "the writer is not available")
}
