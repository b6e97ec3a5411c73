//! What the protocol needs from the node that runs it.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::raft::v1::{
    Command, GetOutcomeRequest, GetOutcomeResponse, LockSet, PrepareShardRequest,
    PrepareShardResponse, ProgramRefusal, ResolveShardRequest, ResolveShardResponse,
};
use quorate_proto::v1::{Failure, ScanRow};
use quorate_raft::GroupId;
use quorate_state_machine::{CommandResponse, LogTime, Map, Ownership, Watermark};

use crate::event::Event;

/// One node. Its RPCs go to the leader of the request's shard, which may be the node itself. They
/// may be lost, delayed or repeated; the protocol adds timeouts and retries.
pub trait Environment: Send + Sync + 'static {
    /// Returns the node's cluster map, which may be stale.
    fn map(&self) -> Arc<Map>;

    /// Reads the cluster map linearizably.
    fn current_map(&self) -> BoxFuture<'_, Result<Arc<Map>, Failure>>;

    /// Returns the local replica of a shard, if it is running and has its complete state.
    fn replica(&self, shard: GroupId) -> Option<Arc<dyn Replica>>;

    /// Calls `Data.PrepareShard`.
    fn prepare_shard(
        &self,
        request: PrepareShardRequest,
    ) -> BoxFuture<'_, Result<PrepareShardResponse, Failure>>;

    /// Calls `Data.ResolveShard`.
    fn resolve_shard(
        &self,
        request: ResolveShardRequest,
    ) -> BoxFuture<'_, Result<ResolveShardResponse, Failure>>;

    /// Calls `Data.GetOutcome`.
    fn get_outcome(
        &self,
        request: GetOutcomeRequest,
    ) -> BoxFuture<'_, Result<GetOutcomeResponse, Failure>>;

    /// Returns the Unix time in microseconds. It only ranks conflicting requests.
    fn now_us(&self) -> u64;

    /// Returns a new attempt id.
    fn random_id(&self) -> [u8; 16];

    /// Runs a task until it finishes or the node stops.
    fn spawn(&self, task: BoxFuture<'static, ()>);

    /// Reports that a delivery or recovery in `shard` has failed, and will be repeated.
    fn report(&self, _shard: GroupId, _failure: &Failure) {}

    /// Reports a step, for metrics and crash points.
    fn observe(&self, event: Event);
}

/// The local replica of a shard.
pub trait Replica: Send + Sync {
    /// Returns the keys that the shard owns.
    fn ownership(&self) -> Ownership;

    /// Returns the applied state. It includes every entry whose proposer has been answered.
    fn watermark(&self) -> Watermark;

    /// Returns the term in which this replica believes that it leads.
    fn leader_term(&self) -> Option<u64>;

    /// Returns the latest time to which another shard or a client may advance the log time.
    fn ceiling(&self) -> LogTime;

    /// Returns the clock from which the deadlines of keys are computed, in Unix milliseconds.
    ///
    /// # Errors
    /// The clocks of a majority of the voters are not known.
    fn deadline_clock_ms(&self) -> Result<u64, Failure>;

    /// Returns whether Resolves and Prepares may be proposed in one entry.
    fn shares_entries(&self) -> bool;

    /// Waits until memory and disk have room for a Prepare, as `Data.PrepareShard` does.
    fn wait_for_room<'a>(
        &'a self,
        request: &'a PrepareShardRequest,
    ) -> BoxFuture<'a, Result<(), Failure>>;

    /// Proposes a command once, stamped above `after`. It is queued before this returns, so that
    /// commands keep their order. A failure means that it will never apply, unless its outcome is
    /// unknown.
    fn propose(
        &self,
        command: Command,
        after: LogTime,
    ) -> BoxFuture<'static, Result<Applied, Failure>>;

    /// Returns the keys among `locks` that may be past their deadline.
    fn find_overdue(&self, locks: Arc<LockSet>) -> BoxFuture<'_, Result<Vec<Bytes>, Failure>>;

    /// Queues the expiry of those of `keys` that are due and free, ahead of later proposals.
    fn expire(&self, keys: &[Bytes]);

    /// Reads the present rows among `locks` from the applied state.
    fn read_locked(
        &self,
        locks: Arc<LockSet>,
    ) -> BoxFuture<'_, Result<Result<Vec<ScanRow>, ProgramRefusal>, Failure>>;
}

/// A proposal that the local replica has applied.
#[derive(Clone, Debug)]
pub struct Applied {
    /// The index of its entry.
    pub index: u64,
    /// The term of its entry.
    pub term: u64,
    /// The log time of its entry, or of a later applied one.
    pub log_time: LogTime,
    /// The state machine's response.
    pub response: CommandResponse,
}
