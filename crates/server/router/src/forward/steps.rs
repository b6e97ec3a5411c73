//! How the steps of commits, imports and CRDT replication are sent to other nodes.

use prost::Message;
use quorate_proto::limits::DECODE_BYTES_MAX;
use quorate_proto::raft::v1 as wire;
use quorate_proto::raft::v1::data_client::DataClient;
use quorate_proto::raft::v1::journal_client::JournalClient;
use quorate_proto::raft::v1::prepare_shard_response::Result as Vote;
use quorate_proto::raft::v1::propose_crdt_response::Result as Proposed;
use quorate_proto::raft::v1::step_request::Call;
use quorate_proto::raft::v1::step_response::Response;
use quorate_proto::v1::Failure;
use quorate_raft::SMALL_BYTES;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::{Forward, LostResponse};
use crate::connections::Pool;

/// Each row has the failure that its response can contain. If it continues, it names its variant of
/// a pipelined step, and says which requests are small enough to be one.
macro_rules! steps {
    ($($client:ident.$function:ident($request:ident) -> $response:ident, $loss:ident, $pool:ident,
        |$it:ident| $failure:expr $(, $variant:ident if $is_small:expr)?;)+) => {$(
        #[tonic::async_trait]
        impl Forward for wire::$request {
            type Response = wire::$response;
            const ON_LOSS: LostResponse = LostResponse::$loss;
            const IS_FROM_CLIENT: bool = false;

            fn is_idempotent(&self) -> bool {
                Self::ON_LOSS == LostResponse::Step
            }

            fn pool(&self) -> Pool {
                Pool::$pool
            }

            fn failure($it: &Self::Response) -> Option<&Failure> {
                $failure
            }

            $(
                fn to_step(&self) -> Option<Call> {
                    let $it = self;
                    if $is_small { Some(Call::$variant($it.clone())) } else { None }
                }

                fn decode_step(response: Response) -> Option<Self::Response> {
                    if let Response::$variant(response) = response { Some(response) } else { None }
                }
            )?

            async fn call(
                &self,
                channel: Channel,
                head: Request<()>,
            ) -> Result<Self::Response, Status> {
                let mut client = $client::new(channel).max_decoding_message_size(DECODE_BYTES_MAX);
                Ok(client.$function(head.map(|()| self.to_owned())).await?.into_inner())
            }
        }
    )+};
}

// A step that may wait for other transactions must not take the streams of those that end them.
steps! {
    DataClient.prepare_shard(PrepareShardRequest) -> PrepareShardResponse, Step, Long,
        |it| if let Some(Vote::Failure(failure)) = &it.result { Some(failure) } else { None },
        Prepare if is_small(it) && !reads_ranges(it);
    DataClient.resolve_shard(ResolveShardRequest) -> ResolveShardResponse, Step, Short,
        |it| it.failure.as_ref(), Resolve if is_small(it);
    DataClient.release_barrier(ReleaseBarrierRequest) -> ReleaseBarrierResponse, Step, Short,
        |it| it.failure.as_ref();
    DataClient.import_shard(ImportShardRequest) -> ImportShardResponse, Step, Long,
        |it| it.failure.as_ref();
    DataClient.confirm_mode(ConfirmModeRequest) -> ConfirmModeResponse, Step, Long,
        |it| it.failure.as_ref();
    DataClient.get_outcome(GetOutcomeRequest) -> GetOutcomeResponse, Step, Short, |_it| None;
    DataClient.list_intents(ListIntentsRequest) -> ListIntentsResponse, Step, Short, |_it| None;
    JournalClient.exchange(ExchangeRequest) -> ExchangeResponse, Step, Short, |_it| None;
    JournalClient.get_heads(GetHeadsRequest) -> GetHeadsResponse, Step, Short, |_it| None;
    JournalClient.transfer_rights(TransferRightsRequest) -> TransferRightsResponse, Write, Short,
        |_it| None;
    JournalClient.propose_crdt(ProposeCrdtRequest) -> ProposeCrdtResponse, Write, Short,
        |it| if let Some(Proposed::Failure(failure)) = &it.result { Some(failure) } else { None };
}

/// A large step would hold up the others in its Pipeline.
fn is_small(step: &impl Message) -> bool {
    step.encoded_len() as u64 <= SMALL_BYTES
}

fn reads_ranges(request: &wire::PrepareShardRequest) -> bool {
    request.prepare.iter().flat_map(|it| &it.locks).any(|locks| !locks.ranges.is_empty())
}
