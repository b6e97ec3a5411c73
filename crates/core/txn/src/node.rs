//! The protocol's state on one node. All of it may be lost in a crash.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::raft::v1::{Prepare, Resolution};
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::GroupId;
use quorate_state_machine::{CommandResponse, LogTime, Rejection};
use quorate_util::backoff::Backoff;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use crate::batch::Batches;
use crate::environment::{Applied, Environment, Replica};
use crate::wait_queue::WaitQueues;

/// The time limit of an RPC, and of any proposal but Decide.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The delays between retries.
pub(crate) const BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(5), Duration::from_millis(200));

/// How many Prepares with ranges a node's attempts may have outstanding. Each can return megabytes
/// of rows for a request of a few bytes.
const RANGE_PREPARES_MAX: usize = 128;

/// How many aborted attempts a node remembers.
const RECENT_ABORTS_MAX: usize = 4_096;

/// A shard and the id of an attempt.
type ShardAttempt = (GroupId, Bytes);

/// A step that waits for its entry.
pub(crate) enum Step {
    /// A resolution, and its claim in [`Node::releasing`] unless it is a repetition.
    Resolve(Resolution, Option<Claim<ShardAttempt>>),
    /// A Prepare, the time above which it is stamped, and where its result goes.
    Prepare(Prepare, LogTime, oneshot::Sender<Result<Applied, Failure>>),
}

pub(crate) struct Node {
    pub env: Arc<dyn Environment>,
    pub waits: Arc<WaitQueues>,
    /// The attempts coordinated here whose Decide may still apply. This is the only field on which
    /// safety depends.
    pub running: Mutex<BTreeSet<Bytes>>,
    /// Lets a participant reject a Prepare that its abort has overtaken.
    pub aborted: Mutex<RecentIds>,
    /// The attempts whose Resolve or Decide is on its way into a shard's log.
    pub releasing: Claims<ShardAttempt>,
    /// The decisions that are being delivered or forgotten.
    pub delivering: Claims<ShardAttempt>,
    /// The intents whose outcome is being requested.
    pub recovering: Claims<ShardAttempt>,
    /// The shards that have a recovery task.
    pub sweeping: Claims<GroupId>,
    /// The shards with a Resolve that is proposed and not applied.
    pub resolving: Claims<GroupId>,
    /// The shards whose Prepares a task is about to propose.
    pub flushing: Claims<GroupId>,
    pub range_prepares: Semaphore,
    pub to_send: Batches<Resolution>,
    pub to_propose: Batches<Step>,
    pub to_forget: Batches<Bytes>,
}

impl Node {
    pub fn new(env: Arc<dyn Environment>, waits: Arc<WaitQueues>) -> Self {
        Self {
            env,
            waits,
            running: Mutex::default(),
            aborted: Mutex::default(),
            releasing: Claims::default(),
            delivering: Claims::default(),
            recovering: Claims::default(),
            sweeping: Claims::default(),
            resolving: Claims::default(),
            flushing: Claims::default(),
            range_prepares: Semaphore::new(RANGE_PREPARES_MAX),
            to_send: Batches::new(),
            to_propose: Batches::new(),
            to_forget: Batches::new(),
        }
    }

    pub fn spawn<F>(self: &Arc<Self>, task: impl FnOnce(Arc<Self>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.env.spawn(Box::pin(task(self.clone())));
    }

    /// Returns the local replica and its term, if it leads the shard and is not sealed.
    pub fn leader(&self, shard: GroupId) -> Result<(Arc<dyn Replica>, u64), Failure> {
        let not_led = || shard_failure(Reason::NoLeader, shard, "has changed its leader");
        let replica = self.env.replica(shard).ok_or_else(not_led)?;
        if replica.watermark().sealed {
            return Err(shard_failure(Reason::WrongShard, shard, "is sealed for a split or merge"));
        }
        let term = replica.leader_term().ok_or_else(not_led)?;
        Ok((replica, term))
    }
}

/// A set whose members each belong to one task.
#[derive(Default)]
pub(crate) struct Claims<K>(Arc<Mutex<BTreeSet<K>>>);

impl<K: Ord + Clone> Claims<K> {
    /// Adds `key` until the claim is dropped. Returns `None` if it is already claimed.
    pub fn claim(&self, key: K) -> Option<Claim<K>> {
        let is_new = self.0.lock().insert(key.clone());
        is_new.then(|| Claim { set: self.0.clone(), key })
    }

    pub fn contains(&self, key: &K) -> bool {
        self.0.lock().contains(key)
    }
}

/// A member of [`Claims`].
pub(crate) struct Claim<K: Ord> {
    set: Arc<Mutex<BTreeSet<K>>>,
    key: K,
}

impl<K: Ord> Drop for Claim<K> {
    fn drop(&mut self) {
        self.set.lock().remove(&self.key);
    }
}

/// The ids that were inserted last.
#[derive(Default)]
pub(crate) struct RecentIds {
    ids: BTreeSet<[u8; 16]>,
    order: VecDeque<[u8; 16]>,
}

impl RecentIds {
    pub fn insert(&mut self, id: &[u8]) {
        if let Ok(id) = id.try_into()
            && self.ids.insert(id)
        {
            self.order.push_back(id);
        }
        if self.order.len() > RECENT_ABORTS_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.ids.remove(&oldest);
        }
    }

    pub fn contains(&self, id: &[u8]) -> bool {
        self.ids.contains(id)
    }
}

pub(crate) fn shard_failure(reason: Reason, GroupId(shard): GroupId, what: &str) -> Failure {
    Failure { shard, ..Failure::of(reason, format!("shard {shard} {what}")) }
}

pub(crate) fn rejected(shard: GroupId, rejection: &Rejection) -> Failure {
    Failure {
        shard: shard.0,
        limit: rejection.limit().unwrap_or(0),
        log_time: rejection.log_time().map_or(0, |LogTime(time)| time),
        ..Failure::of(rejection.reason(), rejection.to_string())
    }
}

/// Limits a call to [`CALL_TIMEOUT`].
pub(crate) async fn timed<T>(
    shard: GroupId,
    call: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let late = |_| Err(shard_failure(Reason::OutcomeUnknown, shard, "did not answer in time"));
    timeout(CALL_TIMEOUT, call).await.unwrap_or_else(late)
}

/// Checks that a proposal was applied without being rejected.
pub(crate) fn accepted(shard: GroupId, applied: Result<Applied, Failure>) -> Result<(), Failure> {
    match applied?.response {
        CommandResponse::Rejected(rejection) => Err(rejected(shard, &rejection)),
        _ => Ok(()),
    }
}
