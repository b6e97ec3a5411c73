//! What the handlers of one listener share.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use prost::Message;
use quorate_admission::Budget;
use quorate_proto::etcd::{EtcdError, REQUEST_BYTES_MAX};
use quorate_proto::etcdserverpb::{ResponseHeader, TxnResponse};
use quorate_proto::limits::TIMEOUT_MAX;
use quorate_proto::raft::v1::etcd_command::Action;
use quorate_proto::raft::v1::read_etcd_request::Query;
use quorate_proto::raft::v1::{EtcdCommand, EtcdState, ReadEtcdRequest, ReadEtcdResponse};
use quorate_proto::v1::{Failure, MapKeyspace, Reason};
use quorate_router::context::RequestContext;
use quorate_router::keyspace;
use quorate_router::leases::LeaseUser;
use quorate_router::node_context::NodeContext;
use quorate_router::read::is_current;
use quorate_service::auth::AuthService;
use quorate_service::middleware::{Middleware, RequestOrigin, ResponseSize};
use quorate_shard_leader::lease::LeaseService;
use quorate_state_machine::Map;
use tokio::time::Instant;
use tonic::{Code, Response, Status};

use crate::access::{Access, Incoming};
use crate::shards::EtcdShards;
use crate::status;

/// How long a check for a leader waits for an election, and for a leader that is known.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the result of that check is reused.
const LEADER_CHECK_TTL: Duration = Duration::from_millis(250);

/// Encoded messages.
pub type Messages = BoxStream<'static, Result<Bytes, Status>>;

/// The response to a unary request.
pub enum Reply<M> {
    /// All of it.
    Whole(M),
    /// A large one, which is read as it is sent. Its frames have waited for the response budget,
    /// and must not be refused.
    InFrames {
        /// The length of the message, or of all chunks of a RangeStream.
        len: usize,
        /// The message with its gRPC prefix, or those chunks. It is incomplete after an error.
        frames: Messages,
    },
}

impl<M> From<M> for Reply<M> {
    fn from(message: M) -> Self {
        Self::Whole(message)
    }
}

impl<M: Message> ResponseSize for Reply<M> {
    fn response_bytes(&self) -> usize {
        match self {
            Self::Whole(message) => message.encoded_len(),
            Self::InFrames { len, .. } => *len,
        }
    }
}

/// The newest state that a listener's responses have shown.
#[derive(Clone, Copy, Default)]
struct Shown {
    keyspace: u32,
    revision: u64,
    term: u64,
}

/// The keyspace of a listener.
pub(crate) struct Keyspace {
    pub name: Arc<str>,
    pub middleware: Middleware,
    pub shards: EtcdShards,
    pub leases: LeaseService,
    pub auth: AuthService,
    /// The queue of the reads that wait for memory.
    pub large_reads: Budget,
    /// The queue of the requests that read every key.
    pub full_scans: Budget,
    shown: Mutex<Shown>,
    /// When a leader was last asked for, and whether it responded.
    leader_check: tokio::sync::Mutex<Option<(Instant, bool)>>,
}

impl Keyspace {
    pub fn new(
        name: &str,
        middleware: Middleware,
        shards: EtcdShards,
        leases: LeaseService,
        auth: AuthService,
    ) -> Self {
        Self {
            name: name.into(),
            middleware,
            shards,
            leases,
            auth,
            large_reads: Budget::new(1),
            full_scans: Budget::new(2),
            shown: Mutex::default(),
            leader_check: Default::default(),
        }
    }

    /// Fails with "no leader" unless this node is in contact with one. Any other obstacle is left
    /// for the request to report.
    pub async fn require_leader(&self) -> Result<(), Status> {
        let Ok(node_ctx) = self.shards.node_ctx() else { return Ok(()) };
        let Ok(mut call) = self.begin(node_ctx, RequestContext::internal()).await else {
            return Ok(());
        };
        let patience = match EtcdShards::local(&call.node_ctx, call.id) {
            Some(shard) if shard.leadership().leader.is_none() => ELECTION_TIMEOUT,
            Some(shard) if is_current(&call.node_ctx, &shard, call.context.deadline).await => {
                return Ok(());
            }
            _ => LEADER_TIMEOUT,
        };
        let mut last = self.leader_check.lock().await;
        if last.is_none_or(|(at, _)| at.elapsed() >= LEADER_CHECK_TTL) {
            call.context.deadline = Instant::now() + patience;
            let failure = call.state(false).await.err().map(|it| status::of_failure(&it));
            *last = Some((Instant::now(), failure.is_none_or(|it| it.code() != Code::Unavailable)));
        }
        let message = "this node is in contact with no leader, and the request requires one";
        match *last {
            Some((_, true)) => Ok(()),
            _ => Err(status::of_failure(&Failure::of(Reason::NoLeader, message))),
        }
    }

    /// Passes a request through the middleware to its handler.
    pub async fn serve<'k, R: Access, T: ResponseSize, F>(
        &'k self,
        origin: RequestOrigin<'_>,
        request: R,
        handler: impl FnOnce(Call<'k>, R) -> F,
    ) -> Result<Response<T>, Status>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let run = |node_ctx, context, incoming: Incoming<R>| async move {
            handler(self.begin(node_ctx, context).await?, incoming.request).await
        };
        let incoming = Incoming::new(request, self.name.clone());
        self.middleware.unary_from(origin, incoming, run).await.map_err(status::translate)
    }

    /// Binds an admitted request to the current keyspace of this name.
    pub async fn begin(
        &self,
        node_ctx: Arc<NodeContext>,
        context: RequestContext,
    ) -> Result<Call<'_>, Failure> {
        let name = &*self.name;
        let find = |map: &Arc<Map>, found: &MapKeyspace| {
            if !found.etcd {
                let message = format!(
                    "the keyspace \"{name}\" was created without --etcd; give --etcd-listen \
                     another one"
                );
                return Err(Failure::of(Reason::WrongKind, message));
            }
            map.proto().shards_in(found.id).iter().try_for_each(keyspace::check_created)?;
            Ok(found.id)
        };
        let id = keyspace::query(&node_ctx, &context, name, find).await.map_err(|failure| {
            if failure.reason() != Reason::BadKeyspace {
                return failure;
            }
            let message = format!(
                "the keyspace \"{name}\" does not exist; create it with `kvctl keyspace create \
                 {name} --etcd`"
            );
            Failure { message, ..failure }
        })?;
        Ok(Call { keyspace: self, id, node_ctx, context })
    }

    /// Returns the header for a revision. Its term never decreases, because clients take a lower
    /// one as the sign of a stale node.
    pub fn header(
        &self,
        node_ctx: &NodeContext,
        keyspace: u32,
        (revision, term): (u64, u64),
    ) -> Option<ResponseHeader> {
        let mut shown = self.shown.lock();
        if shown.keyspace != keyspace {
            *shown = Shown { keyspace, ..Shown::default() };
        }
        (shown.revision, shown.term) = (shown.revision.max(revision), shown.term.max(term));
        let cluster = node_ctx.cluster_id.first_chunk().copied().map_or(0, u64::from_be_bytes);
        Some(ResponseHeader {
            cluster_id: cluster ^ u64::from(keyspace),
            member_id: node_ctx.node.0,
            revision: revision.cast_signed(),
            raft_term: shown.term,
        })
    }
}

/// An admitted request.
pub(crate) struct Call<'k> {
    pub keyspace: &'k Keyspace,
    /// The keyspace's id.
    pub id: u32,
    pub node_ctx: Arc<NodeContext>,
    pub context: RequestContext,
}

impl Call<'_> {
    /// Starts a step of a request whose work grows with its range. The step may take the longest
    /// timeout, and the request ends only with the `timeout` that its client gave, if any.
    pub fn with_renewed_deadline(&self, timeout: Option<Duration>) -> Self {
        let started = Instant::now();
        // The request's own deadline is capped, and leaves a margin for the response.
        let beyond_cap = timeout.map(|it| it.saturating_sub(TIMEOUT_MAX));
        let end = beyond_cap.and_then(|it| self.context.deadline.checked_add(it));
        let deadline = end.into_iter().fold(started + TIMEOUT_MAX, Instant::min);
        let context = RequestContext { started, deadline, ..self.context.clone() };
        Self { keyspace: self.keyspace, id: self.id, node_ctx: self.node_ctx.clone(), context }
    }

    /// Reads the shard. As in etcd, a serializable read normally includes what this listener has
    /// already acknowledged.
    pub async fn read(
        &self,
        query: Option<Query>,
        serializable: bool,
    ) -> Result<ReadEtcdResponse, Failure> {
        let Self { keyspace, id, node_ctx, context } = self;
        if serializable {
            let shown = *keyspace.shown.lock();
            let revision = if shown.keyspace == *id { shown.revision } else { 0 };
            EtcdShards::catch_up(node_ctx, *id, revision).await;
        }
        let request = ReadEtcdRequest {
            keyspace: *id,
            serializable,
            query,
            defers: true,
            ..Default::default()
        };
        keyspace.shards.read(node_ctx, context, request).await
    }

    /// Returns the state of the shard.
    pub async fn state(&self, serializable: bool) -> Result<EtcdState, Failure> {
        Ok(self.read(None, serializable).await?.state.unwrap_or_default())
    }

    /// Proposes a command, and waits until it is applied.
    pub async fn write(&self, action: Action) -> Result<TxnResponse, Failure> {
        let Self { keyspace, id, node_ctx, context } = self;
        if matches!(&action, Action::Txn(txn) if txn.encoded_len() > REQUEST_BYTES_MAX) {
            return Err(EtcdError::RequestTooLarge.into());
        }
        let lease_user = LeaseUser::of(context).0;
        let command = EtcdCommand { action: Some(action), lease_user, min_revision: 0 };
        let response = keyspace.shards.write(node_ctx, context, *id, command).await?;
        let ResponseHeader { revision, raft_term, .. } = response.header.unwrap_or_default();
        let header = keyspace.header(node_ctx, *id, (revision.cast_unsigned(), raft_term));
        Ok(TxnResponse { header, ..response })
    }

    pub fn header(&self, state: &EtcdState) -> Option<ResponseHeader> {
        self.keyspace.header(&self.node_ctx, self.id, (state.revision, state.term))
    }

    /// Returns the header of a response that reads no keys.
    pub async fn plain_header(&self) -> Result<Option<ResponseHeader>, Failure> {
        let request =
            ReadEtcdRequest { keyspace: self.id, serializable: true, ..Default::default() };
        let response = self.keyspace.shards.read(&self.node_ctx, &self.context, request).await?;
        Ok(self.header(&response.state.unwrap_or_default()))
    }
}

pub(crate) fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message)
        .map_err(|error| Status::invalid_argument(format!("the request cannot be read: {error}")))
}
