//! The model of intents, decisions and expiry. A key is the range that contains only that key, so
//! that one rule decides every conflict. Programs run on the real evaluator.

use bytes::Bytes;
use quorate_proto::raft::v1::{
    Command, CommandOperation, Decide, LockSet, Prepare, Tick, TxnWrite, command::Action,
    command_operation::Kind,
};
use quorate_proto::v1::Program;

use super::{Cell, Model, OWNERSHIP};
use crate::program::{CommitStamp, evaluate};
use crate::{CommandResponse, LogTime, Rejection, TxnResponse};

#[derive(Debug)]
struct Access {
    start: Vec<u8>,
    end: Vec<u8>,
    writes: bool,
}

impl Access {
    fn key(key: &[u8], writes: bool) -> Self {
        Self { start: key.to_vec(), end: [key, &[0]].concat(), writes }
    }

    fn range(start: &[u8], end: &[u8], writes: bool) -> Self {
        let end = if end.is_empty() { vec![0xff] } else { end.to_vec() };
        Self { start: start.to_vec(), end, writes }
    }

    fn of_operations(operations: &[CommandOperation]) -> Vec<Self> {
        let writes =
            |it: &CommandOperation| !matches!(it.kind, Some(Kind::Get(_) | Kind::Check(_)));
        operations.iter().map(|it| Self::key(&it.key, writes(it))).collect()
    }

    fn of_locks(locks: &LockSet) -> Vec<Self> {
        let ranges = locks.ranges.iter().map(|it| Self::range(&it.start, &it.end, it.deletes));
        locks.keys.iter().map(|it| Self::key(&it.key, it.exclusive)).chain(ranges).collect()
    }

    fn conflicts(&self, other: &Self) -> bool {
        (self.writes || other.writes) && self.start < other.end && other.start < self.end
    }
}

#[derive(Debug)]
pub struct Intent {
    pub id: Bytes,
    access: Access,
    stamp: LogTime,
}

/// Stands for [`Rejection::KeyLocked`], whose holder the model cannot build.
pub fn locked_by(id: &[u8]) -> Rejection {
    Rejection::malformed(format!("locked by {}", hex::encode(id)))
}

impl Model {
    /// Runs a command that has passed the checks of ownership and session. An error is not cached.
    pub(super) fn run(&mut self, action: &Action) -> Result<CommandResponse, Rejection> {
        match action {
            Action::Write(write) => {
                self.check_free(&Access::of_operations(&write.operations), &[])?;
                Ok(self.write(&write.operations))
            }
            Action::Cancel(_) => Ok(CommandResponse::Cancelled),
            Action::Txn(txn) => self.txn(txn.program.as_ref().unwrap()),
            Action::Prepare(prepare) => self.prepare(prepare),
            Action::Decide(decide) => self.decide(decide),
            Action::Resolve(resolve) => {
                for it in &resolve.resolutions {
                    self.resolve(&it.id, LogTime(it.commit_time), &it.writes);
                }
                Ok(CommandResponse::Resolved)
            }
            Action::Tick(tick) => Ok(self.tick(tick)),
            other => panic!("{other:?}"),
        }
    }

    /// Removes the free keys that are due, if `command` names them and writes anything.
    pub fn expire_overdue(&mut self, command: &Command, clock_ms: u64) {
        let named = match command.action.as_ref().unwrap() {
            Action::Write(write) => Access::of_operations(&write.operations),
            Action::Txn(txn) => Access::of_locks(&txn.program.as_ref().unwrap().lock_set()),
            _ => return,
        };
        if !named.iter().any(|it| it.writes) {
            return;
        }
        let is_named = |key: &[u8]| named.iter().any(|it| it.conflicts(&Access::key(key, true)));
        let keys = self.cells.keys().filter(|key| is_named(key));
        let expire = keys.map(|key| Bytes::copy_from_slice(key)).collect();
        self.clock_ms = clock_ms;
        self.tick(&Tick { expire, ..Tick::default() });
    }

    /// The answer to a Decide whose attempt has a decision.
    pub(super) fn decided(&self, decide: &Decide) -> Option<CommandResponse> {
        let log_time = *self.decisions.get(&decide.attempt.as_ref()?.id)?;
        let (mut outcome, prepared) = (decide.outcome.clone()?, decide.prepared.clone());
        outcome.result.as_mut()?.set_commit_time(log_time.0);
        let done = TxnResponse { outcome, replayed: false, index: self.index, log_time, prepared };
        Some(CommandResponse::Transaction(Box::new(done)))
    }

    pub fn resolved_time(&self) -> LogTime {
        let exclusive = self.intents.iter().filter(|it| it.access.writes);
        exclusive.map(|it| it.stamp).min().unwrap_or(self.now())
    }

    fn now(&self) -> LogTime {
        LogTime::from_millis(self.now_ms)
    }

    fn check_free(&self, wanted: &[Access], own: &[u8]) -> Result<(), Rejection> {
        let blocks = |it: &&Intent| it.id != own && wanted.iter().any(|w| w.conflicts(&it.access));
        let oldest = self.intents.iter().filter(blocks).map(|it| &it.id).max();
        oldest.map_or(Ok(()), |id| Err(locked_by(id)))
    }

    fn txn(&mut self, program: &Program) -> Result<CommandResponse, Rejection> {
        self.check_free(&Access::of_locks(&program.lock_set()), &[])?;
        let (index, log_time) = (self.index, self.now());
        let stamp = CommitStamp {
            revision: index,
            log_time: log_time.0,
            clock_ms: self.clock_ms,
            level: self.level,
        };
        let Ok(done) = evaluate(program, &mut self.records(), stamp);
        done.writes.iter().for_each(|write| self.store(write, log_time));
        let (outcome, prepared) = (done.outcome, Vec::new());
        let done = TxnResponse { outcome, replayed: false, index, log_time, prepared };
        Ok(CommandResponse::Transaction(Box::new(done)))
    }

    fn prepare(&mut self, prepare: &Prepare) -> Result<CommandResponse, Rejection> {
        let (id, locks) = (&prepare.attempt.as_ref().unwrap().id, prepare.locks.as_ref().unwrap());
        self.check_free(&Access::of_locks(locks), id)?;
        let mut held: Vec<_> =
            locks.keys.iter().map(|it| Access::key(&it.key, it.exclusive)).collect();
        for lock in &locks.ranges {
            let range = Access::range(&lock.start, &lock.end, false);
            let present = self.cells.keys().map(|key| Access::key(key, true));
            held.extend(present.filter(|key| lock.deletes && key.conflicts(&range)));
            held.push(range);
        }
        let stamp = self.now();
        self.intents.extend(held.into_iter().map(|access| Intent {
            id: id.clone(),
            access,
            stamp,
        }));
        Ok(CommandResponse::Prepared)
    }

    fn decide(&mut self, decide: &Decide) -> Result<CommandResponse, Rejection> {
        let attempt = decide.attempt.as_ref().unwrap();
        if attempt.coordinator_term != 1 {
            return Err(Rejection::WrongTerm { shard: OWNERSHIP.shard, term: 1 });
        }
        if self.now().0 > decide.not_after {
            return Err(Rejection::TimeAhead { log_time: self.now() });
        }
        self.resolve(&attempt.id, self.now(), &decide.writes);
        self.decisions.insert(attempt.id.clone(), self.now());
        Ok(self.decided(decide).unwrap())
    }

    fn resolve(&mut self, id: &[u8], commit_time: LogTime, writes: &[TxnWrite]) {
        let mut held: Vec<_> = self.intents.extract_if(.., |it| it.id == id).collect();
        held.retain(|it| it.access.writes && it.stamp < commit_time);
        for write in writes.iter().filter(|w| held.iter().any(|it| it.access.start == w.key)) {
            self.store(write, commit_time);
        }
    }

    fn tick(&mut self, tick: &Tick) -> CommandResponse {
        let before = self.cells.len();
        for key in &tick.expire {
            let deadline = self.cells.get(&key[..]).and_then(|cell| cell.expiry);
            if deadline.is_some_and(|at| at <= self.clock_ms)
                && self.check_free(&[Access::key(key, true)], &[]).is_ok()
            {
                self.cells.remove(&key[..]);
            }
        }
        self.decisions.retain(|id, _| !tick.forget.contains(id));
        CommandResponse::Ticked { expired: before - self.cells.len() }
    }

    fn store(&mut self, write: &TxnWrite, time: LogTime) {
        let old = self.cells.remove(&write.key[..]).filter(|_| !write.recreates);
        let Some(value) = &write.value else { return };
        let cell = Cell {
            value: value.to_vec(),
            create_revision: old.map_or(self.index, |cell| cell.create_revision),
            revision: self.index,
            log_time: time.0,
            expiry: Some(write.expires_at_ms).filter(|at| *at > 0),
        };
        self.cells.insert(write.key.to_vec(), cell);
    }
}
