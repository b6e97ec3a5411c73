//! Calls the leader of a shard on another node.
//!
//! [`call_leader`] makes one attempt, and [`Retry`] decides whether and when to make another. A
//! caller that may lead the shard itself first looks for a [`LedShard`](crate::led::LedShard).

mod retry;
#[cfg(test)]
mod tests;

use quorate_multiraft::Leadership;
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::{GroupId, NodeId};
use tokio::sync::watch;

use crate::forward::{Forwarded, LeaderCache, LostResponse, Search, lost};
use crate::node_context::NodeContext;
use crate::routing::other_replicas;

pub use retry::{Retry, transient};

/// The node to which an attempt goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The node.
    pub node: NodeId,
    /// Whether this node has no vote in the shard. It would then not notice that the leader was
    /// replaced, so the call needs a timeout.
    pub is_guess: bool,
}

/// Has `send` call the other node that most likely leads a shard, at most once.
///
/// A local voter knows the leader, or else nothing is sent. A call that is safe to repeat ends as
/// lost when that leader is replaced, because a paused one never responds. Without a local voter,
/// successive calls search the shard's replicas, even if their futures are dropped.
pub async fn call_leader<T, F: Future<Output = Forwarded<T>>>(
    node_ctx: &NodeContext,
    shard: u64,
    on_loss: LostResponse,
    send: impl FnOnce(Candidate) -> F,
) -> Forwarded<T> {
    let route = Route::of(node_ctx, shard);
    let call = Call { this: node_ctx.node, cache: &node_ctx.forwarder.leaders, shard, on_loss };
    call.attempt(route, send).await
}

/// The failure of a call that reached no leader, and so had no effect.
#[must_use]
pub fn not_led(shard: u64) -> Failure {
    let message = format!("shard {shard} is unavailable: it has no known leader");
    Failure { shard, ..Failure::of(Reason::NoLeader, message) }
}

/// What this node knows about the leader of a shard.
enum Route {
    /// The elections that the local voter observes.
    Voter(watch::Receiver<Leadership>),
    /// The other replicas, the likeliest leader first.
    Replicas(Vec<NodeId>),
}

impl Route {
    fn of(node_ctx: &NodeContext, shard: u64) -> Self {
        let local = node_ctx.engine.shards().get(GroupId(shard));
        if let Some(voter) = local.filter(|it| it.is_serving() && !it.leadership().is_non_voter) {
            return Self::Voter(voter.watch_leadership());
        }
        let map = node_ctx.map.get();
        let owner = map.as_ref().and_then(|map| map.shard(GroupId(shard)));
        Self::Replicas(owner.map_or_else(Vec::new, |owner| other_replicas(node_ctx, owner)))
    }
}

struct Call<'a> {
    this: NodeId,
    cache: &'a LeaderCache,
    shard: u64,
    on_loss: LostResponse,
}

impl Call<'_> {
    async fn attempt<T, F: Future<Output = Forwarded<T>>>(
        &self,
        mut route: Route,
        send: impl FnOnce(Candidate) -> F,
    ) -> Forwarded<T> {
        let (node, guess) = match &route {
            Route::Voter(leadership) => {
                (leadership.borrow().leader.filter(|node| *node != self.this), None)
            }
            Route::Replicas(replicas) => {
                let search = self.cache.search(self.shard);
                (search.pick(replicas), Some(search))
            }
        };
        let Some(node) = node else { return Forwarded::NotSent(not_led(self.shard)) };
        let mut guess = guess.map(|search| Guess { call: self, search, node, result: None });
        let replaced = async {
            match &mut route {
                // A deposed leader usually still reports whether a write was applied.
                Route::Voter(leadership) if self.on_loss != LostResponse::Write => {
                    let _ = leadership.wait_for(|now| now.leader != Some(node)).await;
                }
                _ => std::future::pending().await,
            }
        };
        let forwarded = tokio::select! {
            biased;
            forwarded = send(Candidate { node, is_guess: guess.is_some() }) => forwarded,
            () = replaced => {
                let why = format!("it no longer leads shard {}", self.shard);
                Forwarded::Lost(lost(self.on_loss, false, node, &why))
            }
        };
        if let Some(guess) = &mut guess {
            guess.result = Response::of(&forwarded, node);
        }
        forwarded
    }
}

/// What a response says about the node that sent it.
enum Response {
    Leader,
    Follower { named_leader: bool },
}

impl Response {
    fn of<T>(forwarded: &Forwarded<T>, node: NodeId) -> Option<Self> {
        let failure = match forwarded {
            Forwarded::Ok(_) => return Some(Self::Leader),
            Forwarded::Failed(failure) => failure,
            Forwarded::Lost(_) | Forwarded::NotSent(_) => return None,
        };
        let named_leader = ![0, node.0].contains(&failure.leader_node_id);
        Some(match named_leader || failure.reason() == Reason::NoLeader {
            true => Self::Follower { named_leader },
            false => Self::Leader,
        })
    }
}

/// Records the result of a guess when it is dropped, because a call to a paused node may end only
/// by being cancelled.
struct Guess<'a> {
    call: &'a Call<'a>,
    search: Search,
    node: NodeId,
    result: Option<Response>,
}

impl Drop for Guess<'_> {
    fn drop(&mut self) {
        let Call { cache, shard, .. } = *self.call;
        match self.result {
            Some(Response::Leader) => cache.record_hit(shard, self.node),
            Some(Response::Follower { named_leader }) => {
                cache.record_miss(shard, self.search, named_leader);
            }
            None => cache.record_miss(shard, self.search, false),
        }
    }
}
