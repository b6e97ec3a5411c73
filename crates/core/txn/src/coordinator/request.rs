//! A client's transaction, and what stays the same over its attempts.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::raft::v1::{CommandSession, LockSet};
use quorate_proto::v1::{Failure, Program, SessionTokenPart};
use quorate_raft::GroupId;
use quorate_state_machine::command::PrincipalTag;
use quorate_state_machine::program::Guards;
use quorate_state_machine::{CommandResponse, LogTime};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::turns::Turn;

/// The most time that is set aside for Decide and the response.
const DECIDE_RESERVE_MAX: Duration = Duration::from_millis(100);

/// A validated and authorized transaction.
#[derive(Clone, Debug)]
pub struct Transaction {
    /// The shard that owns `anchor`.
    pub shard: GroupId,
    /// The keyspace id.
    pub keyspace: u32,
    /// The key whose shard stores the decision and the cached response.
    pub anchor: Bytes,
    /// The program.
    pub program: Program,
    /// Its fence, and those of its leases that have ended.
    pub guards: Guards,
    /// Makes the transaction exactly-once.
    pub session: Option<CommandSession>,
    /// The owner of the session.
    pub principal: Option<PrincipalTag>,
    /// The client's lower bound for the commit time.
    pub after: LogTime,
    /// When the client must be answered.
    pub deadline: Instant,
}

/// The response to a Decide that reached the session check.
#[derive(Clone, Debug)]
pub struct Committed {
    /// The index of the Decide.
    pub index: u64,
    /// The term of the Decide.
    pub term: u64,
    /// The response that the program would get on one shard, including a rejection of its session.
    pub response: CommandResponse,
    /// The index of each Prepare of the committed attempt, for the session token.
    pub prepared: Vec<SessionTokenPart>,
}

type Reply = oneshot::Sender<Result<Committed, Failure>>;

pub(super) struct Request {
    pub txn: Transaction,
    pub locks: Arc<LockSet>,
    pub stores_values: bool,
    pub may_write: bool,
    /// When to stop trying for the keys. A Decide just before the deadline would leave the client
    /// with an unknown outcome instead of a definite failure.
    pub prepare_deadline: Instant,
    /// With `first_id`, the priority. It is kept, so that the request eventually is the oldest.
    pub arrived_us: u64,
    pub first_id: Option<Bytes>,
    pub started: Instant,
    turn: Option<Turn>,
    reply: Option<Reply>,
}

impl Request {
    pub fn new(
        txn: Transaction,
        locks: Arc<LockSet>,
        turn: Turn,
        arrived_us: u64,
        reply: Reply,
    ) -> Self {
        let stores_values = txn.program.needs_space();
        let may_write = !txn.program.is_read_only();
        let remaining = txn.deadline.saturating_duration_since(Instant::now());
        let prepare_deadline = txn.deadline - DECIDE_RESERVE_MAX.min(remaining / 10);
        Self {
            txn,
            locks,
            prepare_deadline,
            stores_values,
            may_write,
            arrived_us,
            first_id: None,
            started: Instant::now(),
            turn: Some(turn),
            reply: Some(reply),
        }
    }

    /// Changes the keys on which other transactions of this node queue behind this one.
    pub fn keep_turn_for(&self, locks: Arc<LockSet>) {
        if let Some(turn) = &self.turn {
            turn.set_locks(locks);
        }
    }

    /// Ends the turn and answers the caller, unless it has been answered or has gone away.
    pub fn answer(&mut self, result: Result<Committed, Failure>) {
        self.turn = None;
        if let Some(reply) = self.reply.take() {
            let _ = reply.send(result);
        }
    }

    pub fn is_abandoned(&self) -> bool {
        Instant::now() >= self.prepare_deadline || self.reply.as_ref().is_none_or(Reply::is_closed)
    }
}
