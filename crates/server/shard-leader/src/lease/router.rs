//! Brings calls to the leaders of their shards. Every attempt is routed by the newest map, so calls
//! follow splits and merges.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream, select_all};
use futures::{FutureExt, StreamExt};
use quorate_proto::duration::non_negative;
use quorate_proto::limits::DECODE_BYTES_MAX;
use quorate_proto::raft::v1::call_shard_request::Call;
use quorate_proto::raft::v1::lease_shards_client::LeaseShardsClient;
use quorate_proto::raft::v1::{CallShardRequest, CallShardResponse, LeaseIds, LiveLease};
use quorate_proto::v1::{Failure, MapShard, Reason};
use quorate_raft::GroupId;
use quorate_router::connections::Pool;
use quorate_router::context::RequestContext;
use quorate_router::forward::{Forward, LostResponse, Patience};
use quorate_router::leases::LeaseUser;
use quorate_router::led::LedShard;
use quorate_router::node_context::NodeContext;
use quorate_router::peers::{self, Retry, Target};
use quorate_router::routing::not_led;
use quorate_router::txn::TxnCoordinator;
use quorate_state_machine::leases::home_key;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::lease::leader::Leaders;

/// How long a node that does not observe a shard's elections first waits for the presumed leader.
const GUESS_TIMEOUT: Duration = Duration::from_secs(1);

/// The most shards that a call to a whole keyspace asks at once.
const SHARDS_AT_ONCE: usize = 32;

type Answer = Result<CallShardResponse, Failure>;

/// Leases with one home, and those of them that are alive.
type HomeAnswer = (Vec<u64>, Result<Vec<LiveLease>, Failure>);

/// A node's access to all shards.
pub(crate) struct Router {
    pub node_ctx: Arc<NodeContext>,
    pub leaders: Leaders,
    pub coordinator: Arc<dyn TxnCoordinator>,
}

impl Router {
    pub fn new(
        node_ctx: Arc<NodeContext>,
        leaders: Leaders,
        coordinator: Arc<dyn TxnCoordinator>,
    ) -> Self {
        Self { node_ctx, leaders, coordinator }
    }

    /// Prepares the calls of a client's request.
    pub async fn for_client<'a>(
        &'a self,
        context: &'a RequestContext,
        name: &str,
    ) -> Result<Calls<'a>, Failure> {
        let keyspace = quorate_router::leases::resolve(&self.node_ctx, context, name).await?;
        Ok(Calls { user: LeaseUser::of(context), ..self.calls(context, keyspace) })
    }

    /// Prepares calls that may use any lease.
    pub fn calls<'a>(&'a self, context: &'a RequestContext, keyspace: u32) -> Calls<'a> {
        Calls { router: self, context, keyspace, user: LeaseUser::default() }
    }

    /// Returns the shard that owns a key, or 0 if the keyspace is gone.
    pub fn owner(&self, keyspace: u32, key: &[u8]) -> GroupId {
        let map = self.node_ctx.map.get();
        GroupId(map.and_then(|map| Some(map.proto().shard_in(keyspace, key)?.id)).unwrap_or(0))
    }
}

/// The calls of one request in one keyspace.
pub(crate) struct Calls<'a> {
    pub router: &'a Router,
    pub context: &'a RequestContext,
    pub keyspace: u32,
    pub user: LeaseUser,
}

impl Calls<'_> {
    /// Calls the owner of a key. `next` returns the key and the call of each attempt.
    pub async fn to_key<K: AsRef<[u8]>>(&self, mut next: impl FnMut() -> (K, Call)) -> Answer {
        let mut retry = Retry::idempotent();
        loop {
            let (key, call) = next();
            match self.attempt(self.router.owner(self.keyspace, key.as_ref()), call, retry).await {
                Ok(response) => return Ok(response),
                Err(failure) => self.pause(&mut retry, failure).await?,
            }
        }
    }

    /// Calls the homes of leases independently, and yields each answer as it arrives.
    pub fn to_homes(&self, ids: Vec<u64>, call: fn(LeaseIds) -> Call) -> BoxStream<'_, HomeAnswer> {
        self.scatter(ids, call, Retry::idempotent())
    }

    fn scatter(
        &self,
        ids: Vec<u64>,
        call: fn(LeaseIds) -> Call,
        retry: Retry,
    ) -> BoxStream<'_, HomeAnswer> {
        let mut homes: BTreeMap<GroupId, Vec<u64>> = BTreeMap::new();
        for id in ids {
            homes.entry(self.home(id)).or_default().push(id);
        }
        let ask = |(home, ids)| self.ask_home(home, ids, call, retry).flatten_stream().boxed();
        select_all(homes.into_iter().map(ask)).boxed()
    }

    async fn ask_home(
        &self,
        home: GroupId,
        ids: Vec<u64>,
        call: fn(LeaseIds) -> Call,
        mut retry: Retry,
    ) -> BoxStream<'_, HomeAnswer> {
        let answer = loop {
            let failure = match self.attempt(home, call(LeaseIds { ids: ids.clone() }), retry).await
            {
                Ok(response) => break Ok(response.leases),
                Err(failure) => failure,
            };
            if let Err(failure) = self.pause(&mut retry, failure).await {
                break Err(failure);
            }
            if ids.first().is_some_and(|id| self.home(*id) != home) {
                return self.scatter(ids, call, retry);
            }
        };
        stream::iter([(ids, answer)]).boxed()
    }

    pub fn home(&self, id: u64) -> GroupId {
        self.router.owner(self.keyspace, &home_key(id))
    }

    /// Reads leases linearizably, and returns those that are alive, in id order.
    pub async fn live_leases(&self, ids: Vec<u64>) -> Result<Vec<LiveLease>, Failure> {
        let (mut answers, mut alive) = (self.to_homes(ids, Call::Read), Vec::new());
        while let Some((_, answer)) = answers.next().await {
            alive.extend(answer?);
        }
        alive.sort_unstable_by_key(|lease| lease.id);
        Ok(alive)
    }

    /// Calls every shard, even if some fail. A split or merge can make responses overlap.
    pub async fn to_all(
        &self,
        call: Call,
        mut each: impl FnMut(CallShardResponse),
    ) -> Result<(), Failure> {
        let (mut done, mut retry) = (BTreeSet::new(), Retry::idempotent());
        loop {
            let map = self.router.node_ctx.map()?;
            let mut attempts = Vec::new();
            for &MapShard { id, .. } in map.proto().shards_in(self.keyspace) {
                if !done.contains(&id) {
                    attempts.push(
                        self.attempt(GroupId(id), call.clone(), retry).map(move |it| (id, it)),
                    );
                }
            }
            let (mut answers, mut failed) =
                (stream::iter(attempts).buffer_unordered(SHARDS_AT_ONCE), None);
            while let Some((shard, answer)) = answers.next().await {
                match answer {
                    Ok(response) => {
                        done.insert(shard);
                        each(response);
                    }
                    Err(failure) => failed = Some(failure),
                }
            }
            let Some(failure) = failed else { return Ok(()) };
            self.pause(&mut retry, failure).await?;
        }
    }

    async fn pause(&self, retry: &mut Retry, failure: Failure) -> Result<(), Failure> {
        retry.pause(&self.router.node_ctx, self.context, failure).await
    }

    async fn attempt(&self, shard: GroupId, call: Call, retry: Retry) -> Answer {
        let Router { node_ctx, leaders, .. } = self.router;
        let map = node_ctx.map()?;
        if map.proto().keyspace(self.keyspace).is_none_or(|it| it.is_dropping()) {
            return Err(Failure::of(Reason::BadKeyspace, "the keyspace was dropped"));
        }
        map.shard(shard).ok_or_else(|| not_led(shard))?;
        let request =
            CallShardRequest { shard: shard.0, owner: self.user.0.clone(), call: Some(call) };
        let (started, context) = (Instant::now(), self.context.clone());
        let context = RequestContext { started, hops: 0, own_leases_only: false, ..context };
        match LedShard::find(node_ctx, shard) {
            Some(led) => Box::pin(leaders.serve(&context, &led, request)).await,
            None => {
                let call = PeerCall { request, is_first: retry.is_first() };
                Box::pin(peers::call(node_ctx, &context, Target::Leader(shard), &call))
                    .await
                    .into_result()
            }
        }
    }
}

struct PeerCall {
    request: CallShardRequest,
    is_first: bool,
}

#[tonic::async_trait]
impl Forward for PeerCall {
    type Response = CallShardResponse;
    const ON_LOSS: LostResponse = LostResponse::Read;

    /// Waits for locks must not hold up renewals.
    fn pool(&self) -> Pool {
        if wait_of(&self.request).is_zero() { Pool::Short } else { Pool::Long }
    }

    fn patience(&self) -> Patience {
        let guess = if self.is_first { GUESS_TIMEOUT } else { 2 * GUESS_TIMEOUT };
        Patience::Each(wait_of(&self.request) + guess)
    }

    async fn call(&self, channel: Channel, head: Request<()>) -> Result<Self::Response, Status> {
        let mut client =
            LeaseShardsClient::new(channel).max_decoding_message_size(DECODE_BYTES_MAX);
        Ok(client.call_shard(head.map(|()| self.request.clone())).await?.into_inner())
    }
}

/// How long the leader may keep the request waiting.
fn wait_of(request: &CallShardRequest) -> Duration {
    let wait = match &request.call {
        Some(Call::Acquire(acquire)) => acquire.wait,
        Some(Call::Observe(observe)) => observe.wait,
        _ => None,
    };
    wait.and_then(non_negative).unwrap_or_default()
}
