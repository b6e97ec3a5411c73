//! A client with a session and a token, which reports all that it learns to the oracle.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::raft::v1::{CommandOperation, CommandSession};
use quorate_proto::v1::{Failure, Outcome, Program, Reason};
use quorate_raft::GroupId;
use quorate_state_machine::{CommandResponse, LogTime, SessionId, TxnResponse, command};
use quorate_txn::{Replica, Transaction};
use tokio::time::{Instant, sleep, timeout};

use crate::host::{Host, call};
use crate::oracle::{OperationId, Property};
use crate::programs::{self, KEYS, key};
use crate::server;
use crate::shard::NODES;
use crate::world::{REQUEST, START_MS, World, ms};

/// A write or transaction, which may be sent several times if it has a session.
pub struct Operation {
    id: OperationId,
    program: Program,
    plain: Option<CommandOperation>,
    pub session: Option<CommandSession>,
}

pub struct Client {
    world: World,
    session: SessionId,
    sequence: u64,
    /// The greatest log time seen.
    pub token: LogTime,
    /// The time that the server has for a request.
    pub timeout: Duration,
    /// The time after which the client drops a call.
    pub patience: Duration,
}

impl Client {
    pub fn new(world: &World) -> Self {
        let created = LogTime::from_millis(START_MS - 10_000);
        let session = SessionId::from_parts(created, 0, 0, world.random(0..u64::MAX));
        Self {
            world: world.clone(),
            session,
            sequence: 0,
            token: LogTime(0),
            timeout: ms(5_000),
            patience: ms(6_000),
        }
    }

    pub fn operation(&mut self, program: Program) -> Operation {
        self.sequence += 1;
        let session = CommandSession {
            id: Bytes::copy_from_slice(self.session.as_bytes()),
            client: Bytes::from_static(&[7; 16]),
            sequence: self.sequence,
            answered_below: self.sequence,
            last: false,
            keyed: false,
        };
        let id = self.world.state().oracle.new_operation(program.clone());
        Operation { id, program, plain: None, session: Some(session) }
    }

    /// Sends a new transaction once.
    pub async fn commit(&mut self, program: Program) -> Result<CommandResponse, Failure> {
        let operation = self.operation(program);
        self.send(&operation).await
    }

    pub async fn send(&mut self, operation: &Operation) -> Result<CommandResponse, Failure> {
        let anchor = operation.program.anchor();
        let (shard, node) = self.route(&anchor);
        let txn = Transaction {
            shard: GroupId(shard),
            keyspace: 0,
            anchor,
            program: operation.program.clone(),
            guards: Default::default(),
            session: operation.session.clone(),
            principal: None,
            after: self.token,
            deadline: Instant::now() + self.timeout,
        };
        let request = self.world.state().oracle.new_request(operation.id, self.token);
        let plain = operation.plain.clone();
        let call = self.call(node, |host| Box::pin(server::execute(host, txn, plain)));
        let result = REQUEST.scope(Some(request), call).await.and_then(failure_of);
        match &result {
            Ok(response) => self.accept(operation, response),
            Err(it) if it.outcome() == Outcome::Unknown => self.world.state().count("unknown"),
            Err(_) => self.world.state().oracle.denied(request),
        }
        result
    }

    /// Returns whether the operation was applied, if a Cancel can settle that.
    pub async fn cancel(&mut self, operation: &Operation) -> Option<bool> {
        let cancel = command::cancel(operation.session.clone()?);
        let (shard, node) = self.route(&operation.program.anchor());
        let applied = self.call(node, move |host| host.local(shard).propose(cancel, LogTime(0)));
        let response = failure_of(applied.await.ok()?.response).ok()?;
        if response == CommandResponse::Cancelled {
            self.world.state().oracle.barred(operation.id);
            return Some(false);
        }
        self.accept(operation, &response);
        Some(true)
    }

    fn accept(&mut self, operation: &Operation, response: &CommandResponse) {
        self.world.state().oracle.answered(operation.id, response);
        self.token = self.token.max(match response {
            CommandResponse::Completed(write) => write.log_time,
            CommandResponse::Transaction(txn) => txn.log_time,
            other => panic!("unexpected response {other:?}"),
        });
    }

    /// Reads linearizably.
    async fn get(&mut self, key: Bytes) {
        let (shard, _) = self.route(&key);
        let index = self.world.state().shard(shard).committed().watermark.index;
        self.read(Property::Serializable, key, (shard, index), LogTime(u64::MAX)).await;
    }

    /// Reads a key of a transaction at the index that its token has for the key's shard.
    async fn read_own_write(&mut self, operation: &Operation, response: &TxnResponse) {
        let Some(lock) = operation.program.lock_set().keys.pop() else { return };
        let owns = |shard| self.world.state().shard(shard).ownership.span.contains(&lock.key);
        let part = response.prepared.iter().find(|part| owns(part.shard));
        let is_covered = part.is_some() || response.prepared.is_empty();
        self.world.check(Property::Causal, is_covered, || format!("no token for {lock:?}"));
        if let Some(part) = part {
            self.read(Property::Causal, lock.key, (part.shard, part.index), response.log_time)
                .await;
        }
    }

    /// Reads from any replica, and expects all changes that have committed up to `time`.
    async fn read(
        &mut self,
        property: Property,
        key: Bytes,
        (shard, index): (u64, u64),
        time: LogTime,
    ) {
        let changes = self.world.state().oracle.changes(&key, time);
        let (node, sent) = (self.world.random(0..NODES as u64) as usize, key.clone());
        if let Ok(found) = self.call(node, move |host| server::read(host, shard, index, sent)).await
        {
            self.world.state().oracle.read(property, &key, changes, found.as_ref());
            self.token = self.token.max(LogTime(found.map_or(0, |record| record.log_time)));
        }
    }

    /// Performs a random read, write or transaction, with retries and Cancel.
    pub async fn act(&mut self) {
        let world = self.world.clone();
        self.timeout = ms(25 << world.random(0..7));
        self.patience =
            if world.chance(0.1) { ms(world.random(1..40)) } else { self.timeout + ms(50) };
        let choice = world.random(0..10);
        if choice < 2 {
            return self.get(key(world.random(0..KEYS))).await;
        }
        let (program, plain) = match (choice, &mut world.state().rng) {
            (..4, rng) => {
                let (step, plain) = programs::random_write(rng);
                (programs::program([step]), Some(plain))
            }
            (4 | 5, rng) => (programs::random_transfer(rng), None),
            (_, rng) => (programs::random_program(rng), None),
        };
        let mut operation = Operation { plain, ..self.operation(program) };
        operation.session.take_if(|_| world.chance(0.3));
        for _ in 0..world.random(1..4) {
            match self.send(&operation).await {
                Ok(CommandResponse::Transaction(response)) if world.chance(0.3) => {
                    return self.read_own_write(&operation, &response).await;
                }
                Ok(_) => return,
                Err(it) if it.outcome() == Outcome::Unknown && operation.session.is_none() => {
                    return;
                }
                Err(_) => sleep(ms(world.random(1..30))).await,
            }
        }
        self.cancel(&operation).await;
    }

    /// Returns the owner of a key in the map of some node, and its presumed leader.
    fn route(&self, key: &[u8]) -> (u64, usize) {
        let node = self.world.random(0..NODES as u64) as usize;
        let mut state = self.world.state();
        let shard = state.nodes[node].map.shard_of(key).id;
        (shard, state.guess_leader(shard))
    }

    async fn call<T: Send + 'static, F: Future<Output = Result<T, Failure>> + Send>(
        &self,
        node: usize,
        handler: impl FnOnce(Host) -> F + Send + 'static,
    ) -> Result<T, Failure> {
        let dropped = |_| Err(Failure::of(Reason::OutcomeUnknown, "the call was dropped"));
        timeout(self.patience, call(self.world.clone(), node, handler))
            .await
            .unwrap_or_else(dropped)
    }
}

fn failure_of(response: CommandResponse) -> Result<CommandResponse, Failure> {
    match &response {
        CommandResponse::Rejected(it) => Err(Failure::of(it.reason(), it.to_string())),
        CommandResponse::Transaction(it) => {
            it.outcome.refusal.clone().map_or(Ok(response), |refusal| Err(refusal.failure()))
        }
        _ => Ok(response),
    }
}
