//! A model of the rest of a node: writes on one shard, reads, strict cuts and expiry.

use bytes::Bytes;
use futures::future::join_all;
use quorate_proto::raft::v1::prepare_shard_response::Result as Vote;
use quorate_proto::raft::v1::{
    Command, CommandOperation, LockSet, Prepare, PrepareShardRequest, RangeLock,
    ReleaseBarrierRequest, Tick, TxnAttempt,
};
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::GroupId;
use quorate_state_machine::{CommandResponse, LogTime, Record, Rejection, command};
use quorate_txn::{Environment, Event, Replica, Transaction, WaitKind, cut_priority_us, key_locks};
use tokio::time::{Instant, sleep, timeout_at};

use crate::host::Host;
use crate::world::{World, ms};

/// Executes a transaction, or the `plain` write that is equivalent to it.
pub async fn execute(
    host: Host,
    txn: Transaction,
    plain: Option<CommandOperation>,
) -> Result<CommandResponse, Failure> {
    let (replica, locks) = (host.local(txn.shard.0), txn.program.lock_set());
    if !command::fits_in(&locks, &replica.ownership().span) {
        return Ok(host.protocol().commit(txn, || ()).await?.response);
    }
    let Transaction { shard, program, session, mut after, deadline, .. } = txn;
    let mut command = match plain {
        Some(operation) => command::write(vec![operation], session),
        None => command::txn(0, program, session),
    };
    if command::needs_clock(&command) {
        command.clock_ms = replica.deadline_clock_ms()?;
    }
    if after > replica.ceiling() {
        host.observe(Event::AfterIgnored);
        after = LogTime(0);
    }
    write(&host, shard.0, command, locks, after, deadline).await
}

/// Proposes before it looks for intents, so that apply has to find the conflicts.
async fn write(
    host: &Host,
    shard: u64,
    command: Command,
    locks: LockSet,
    after: LogTime,
    deadline: Instant,
) -> Result<CommandResponse, Failure> {
    let replica = host.local(shard);
    let mut ticket = None;
    loop {
        let response = replica.propose(command.clone(), after).await?.response;
        if !matches!(response, CommandResponse::Rejected(Rejection::KeyLocked(_))) {
            return Ok(response);
        }
        host.world.state().count("waiting write");
        ticket.get_or_insert_with(|| {
            host.waits().enter(GroupId(shard), WaitKind::Write, locks.clone())
        });
        let unlocked = replica.until(|it| it.command_conflict(&command).is_none());
        timeout_at(deadline, unlocked)
            .await
            .map_err(|_| Failure::of(Reason::KeyLocked, "late"))??;
    }
}

/// Reads a key once the local replica has applied `index`.
pub async fn read(
    host: Host,
    shard: u64,
    index: u64,
    key: Bytes,
) -> Result<Option<Record>, Failure> {
    let replica = host.local(shard);
    replica.until(|it| it.index >= index).await?;
    if let Some(conflict) = replica.watermark().read_conflict(&key) {
        host.world.state().count("waiting read");
        let _ticket =
            host.waits().enter(GroupId(shard), WaitKind::Read, key_locks([(key.clone(), false)]));
        replica.until(|it| !it.intents.contains(&conflict.holder.attempt.id)).await?;
    }
    Ok(replica.rows().get(&key).cloned())
}

/// Tries barriers until one holds, on shards that still have their first leaders.
pub async fn strict_cut(world: &World) {
    let (host, shards) = (Host::new(world, 0), [1, 2, 3]);
    let leader = |shard: u64| Host::new(world, shard as usize - 1).protocol();
    let arrived = Instant::now();
    loop {
        let arrived_us = cut_priority_us(host.now_us(), arrived.elapsed());
        let (id, started) = (Bytes::copy_from_slice(&host.random_id()), Instant::now());
        let attempt = Some(TxnAttempt {
            id: id.clone(),
            first_id: id.clone(),
            arrived_us,
            ..TxnAttempt::default()
        });
        let locks = Some(LockSet { keys: Vec::new(), ranges: vec![RangeLock::default()] });
        let prepare = Some(Prepare { attempt, locks });
        let raise = async |shard| {
            let request =
                PrepareShardRequest { shard, prepare: prepare.clone(), ..Default::default() };
            match leader(shard).prepare_shard(request).await.result {
                Some(Vote::Prepared(prepared)) => prepared.log_time,
                _ => 0,
            }
        };
        let time = join_all(shards.map(&raise)).await.into_iter().fold(0, u64::max);
        let release = async |shard| {
            let request = ReleaseBarrierRequest { shard, id: id.clone(), time };
            leader(shard).release_barrier(request).await.failure
        };
        if join_all(shards.map(&release)).await.iter().all(Option::is_none) {
            return;
        }
        sleep(ms(10).max(4 * started.elapsed())).await;
    }
}

/// Proposes the deletion of due keys, whether or not they are locked.
pub async fn expire_keys(host: Host) {
    loop {
        sleep(ms(100)).await;
        let shards = host.world.state().led_by(host.node);
        for replica in shards.into_iter().map(|shard| host.local(shard)) {
            let (rows, now) = (replica.rows(), host.clock_ms());
            let due = rows.iter().filter(|(_, record)| record.expiry.is_some_and(|it| it <= now));
            let expire: Vec<_> = due.map(|(key, _)| key.clone()).collect();
            if !expire.is_empty() && !replica.watermark().sealed {
                let tick = command::tick(Tick { expire, ..Tick::default() }, now);
                drop(replica.propose(tick, LogTime(0)));
            }
        }
    }
}
