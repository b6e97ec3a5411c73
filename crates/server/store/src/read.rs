//! Reads at the level that the caller chose, from the replica of this node where it can answer.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_bugs::Bug;
use quorate_multiraft::{ReadGrant, ReadRequest, Shard};
use quorate_proto::limits::TOKEN_PARTS_MAX;
use quorate_proto::v1::{
    Failure, GetRequest, GetResponse, ReadLevel, ReadOptions, Reason, Receipt, SessionToken,
};
use quorate_raft::{GroupId, Index};
use quorate_state_machine::Record;
use quorate_storage::{Lookup, RowKey, RowKind, StorageError};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::context::{Context, read_timeout};
use crate::metrics::Shed;
use crate::node_context::{Shared, duration};
use crate::outcome::retry_after;
use crate::routing::{self, LEADER_TIMEOUT, LeaderLocation, no_leader, wait_for_change};
use crate::validate::{check_key, keyspace_id};

/// Why a wait ends at a replica that will hear of no further entry.
const LEFT: &str = "the replica of this node has left it";

/// More than any valid session token takes: a part is at most 24 bytes long.
const TOKEN_BYTES_MAX: usize = 32 * TOKEN_PARTS_MAX;

/// A read level with what it needs.
#[derive(Clone, Debug)]
pub enum Level {
    /// Everything that was answered before the read began is seen.
    Linearizable,
    /// As linearizable, as long as the clocks of the nodes run alike.
    Lease,
    /// At least what the token names is seen.
    Session(SessionToken),
    /// Everything that was answered this long before the read, or longer, is seen.
    Bounded(Duration),
    /// What this replica holds.
    Stale,
}

impl Level {
    /// Reads and checks the options of a request.
    ///
    /// # Errors
    /// BAD_LEVEL, BAD_TOKEN or TOKEN_FOREIGN.
    pub fn of(shared: &Shared, options: Option<&ReadOptions>) -> Result<Self, Failure> {
        let Some(options) = options else { return Ok(Self::Linearizable) };
        let bad = |field: &str, message: String| {
            let field = field.to_owned();
            Err(Failure { field, ..Failure::of(Reason::BadLevel, message) })
        };
        let Ok(level) = ReadLevel::try_from(options.level) else {
            return bad(
                "read.level",
                format!("read level {} is not one of this API", options.level),
            );
        };
        if let Some(token) = options.token.as_ref().filter(|_| level != ReadLevel::Session) {
            check_unused_token(token)?;
        }
        match level {
            ReadLevel::Unspecified | ReadLevel::Linearizable => Ok(Self::Linearizable),
            ReadLevel::Stale => Ok(Self::Stale),
            ReadLevel::Session => {
                let token = options.token.clone().unwrap_or_default();
                check_token(shared, &token)?;
                Ok(Self::Session(token))
            }
            ReadLevel::Bounded => {
                let most = options.max_staleness.and_then(|most| Duration::try_from(most).ok());
                match most.filter(|most| !most.is_zero()) {
                    Some(most) => Ok(Self::Bounded(most)),
                    None => bad(
                        "read.max_staleness",
                        "a bounded read needs a max_staleness above zero".to_owned(),
                    ),
                }
            }
            ReadLevel::Lease => Ok(Self::Lease),
        }
    }

    fn delivered(&self) -> ReadLevel {
        match self {
            Self::Linearizable => ReadLevel::Linearizable,
            Self::Lease => ReadLevel::Lease,
            Self::Session(_) => ReadLevel::Session,
            Self::Bounded(_) => ReadLevel::Bounded,
            Self::Stale => ReadLevel::Stale,
        }
    }
}

/// Bounds a token that the read level ignores: it is still forwarded, once for each remote shard.
fn check_unused_token(token: &SessionToken) -> Result<(), Failure> {
    let bytes = token.encoded_len();
    if bytes <= TOKEN_BYTES_MAX {
        return Ok(());
    }
    let message = format!("read.token is {bytes} bytes long; the limit is {TOKEN_BYTES_MAX} bytes");
    let (field, limit) = ("read.token".to_owned(), TOKEN_BYTES_MAX as u64);
    Err(Failure { field, limit, ..Failure::of(Reason::BadToken, message) })
}

fn check_token(shared: &Shared, token: &SessionToken) -> Result<(), Failure> {
    let bad = |field: String, message: String| {
        Err(Failure { field, ..Failure::of(Reason::BadToken, message) })
    };
    if token.parts.len() > TOKEN_PARTS_MAX {
        let message =
            format!("the token has {} parts; the limit is {TOKEN_PARTS_MAX}", token.parts.len());
        let limit = TOKEN_PARTS_MAX as u64;
        return bad("read.token".to_owned(), message).map_err(|bad| Failure { limit, ..bad });
    }
    let mut named = BTreeSet::new();
    for (at, part) in token.parts.iter().enumerate() {
        let field = || format!("read.token.parts[{at}].shard");
        if part.shard == 0 {
            return bad(field(), format!("{} is 0; shards begin with 1", field()));
        }
        if !named.insert(part.shard) {
            return bad(field(), format!("the token names shard {} twice", part.shard));
        }
    }
    let history = shared.map.get().map_or_else(Bytes::new, |map| map.proto().history.clone());
    let foreign = |ours: &Bytes, theirs: &Bytes| !theirs.is_empty() && theirs != ours;
    if foreign(&shared.cluster_id, &token.cluster_id) || foreign(&history, &token.history) {
        let message = "the token is of another cluster, or of another history of this one";
        return Err(Failure::of(Reason::TokenForeign, message));
    }
    shared.map.heard_of(token.map_epoch);
    Ok(())
}

/// Whether the replica of this node may answer.
pub enum Ready {
    /// It may: what it has applied now includes what the level asks for.
    Here(Receipt),
    /// It is behind what the level asks for: the leader should answer.
    AskLeader,
    /// Its shard has ended in a split or a merge, and the map has those that answer now.
    AskChildren,
}

/// Answers a Get, here or by another node.
///
/// # Errors
/// The failure, for the caller to send.
pub(crate) async fn get(
    shared: &Arc<Shared>,
    context: &Context,
    request: &GetRequest,
) -> Result<GetResponse, Failure> {
    check_key("key", &request.key)?;
    let keyspace = keyspace_id(&request.keyspace)?;
    let level = Level::of(shared, request.read.as_ref())?;
    loop {
        let map = shared.map()?;
        let owner = map.shard_of(quorate_proto::hash::key_hash(&request.key));
        routing::check_hint(shared, request.route.as_ref(), owner)?;
        let give_up = context.deadline.min(context.started + LEADER_TIMEOUT);
        let shard = shared.engine.shards().get(GroupId(owner.id)).filter(|shard| shard.serves());
        let Some(shard) = shard else {
            room_for_value(shared, context).await?;
            return routing::pass_to_replicas(shared, context, owner, request, give_up).await;
        };
        return match ready(shared, context, &shard, &level).await? {
            Ready::AskChildren => continue,
            Ready::Here(receipt) => {
                room_for_value(shared, context).await?;
                let key = RowKey::new(RowKind::User, keyspace, &request.key);
                let row = row(shared, context, &shard, key).await?;
                respond(shared, &shard, receipt, row)
            }
            // This replica is behind and the leader is not. If the leader is unknown here, another
            // replica forwards the call.
            Ready::AskLeader => {
                room_for_value(shared, context).await?;
                routing::pass_to_replicas(shared, context, owner, request, context.deadline).await
            }
        };
    }
}

/// Waits, in a Pipeline, until the answers before leave room for a value.
async fn room_for_value(shared: &Shared, context: &Context) -> Result<(), Failure> {
    let Some(stream) = &context.in_stream else { return Ok(()) };
    let bytes = shared.rules.value_bytes_max;
    if stream.try_take_room(bytes) {
        return Ok(());
    }
    match Box::pin(timeout_at(context.deadline, stream.take_room(bytes))).await {
        Ok(()) => Ok(()),
        Err(_) => Err(read_timeout("the answers before it to be read")),
    }
}

/// The answer with a row that was read after its receipt was made.
pub fn respond(
    shared: &Shared,
    shard: &Shard,
    receipt: Receipt,
    row: Option<Bytes>,
) -> Result<GetResponse, Failure> {
    let token = Some(shared.token_of_rows(shard, &receipt));
    let receipt = Some(receipt);
    let Some(row) = row else {
        return Ok(GetResponse { found: false, receipt, token, ..GetResponse::default() });
    };
    let record = Record::decode(row).map_err(|damaged| {
        shard.set_damaged(&damaged.to_string());
        damaged_failure(shard)
    })?;
    Ok(GetResponse {
        found: true,
        value: record.value,
        revision: record.revision,
        create_revision: record.create_revision,
        log_time: record.log_time,
        receipt,
        token,
    })
}

/// Waits until the replica of this node may answer at the level.
///
/// # Errors
/// NO_LEADER, READ_TIMEOUT, TOKEN_AHEAD or TOO_STALE.
pub async fn ready(
    shared: &Arc<Shared>,
    context: &Context,
    shard: &Shard,
    level: &Level,
) -> Result<Ready, Failure> {
    // A replica without a vote may lack anything, and may lose its vote while the read waits.
    if shard.leadership().is_outside {
        return Ok(Ready::AskLeader);
    }
    match reach(shared, context, shard, level).await {
        Err(_) if shard.leadership().is_outside => Ok(Ready::AskLeader),
        ready => ready,
    }
}

async fn reach(
    shared: &Shared,
    context: &Context,
    shard: &Shard,
    level: &Level,
) -> Result<Ready, Failure> {
    shard.stats.reads.fetch_add(1, Ordering::Relaxed);
    if shard.gate.applied() < shard.reads_from() {
        wait_applied(context, shard, shard.reads_from()).await?;
    }
    let is_sealed = || shard.seal().is_some() && !shared.config.bugs.is(Bug::SealedAnswersReads);
    let mut age = None;
    match level {
        Level::Stale => age = age_here(shard),
        _ if is_sealed() => {}
        Level::Linearizable => confirm(shared, context, shard, false).await?,
        Level::Lease => confirm(shared, context, shard, true).await?,
        Level::Bounded(most) => age = Some(Box::pin(within(shared, context, shard, *most)).await?),
        Level::Session(token) if names_newer_shard(shared, token, shard) => {
            confirm(shared, context, shard, false).await?;
        }
        Level::Session(token) => {
            let wanted = Index(token.index_of(shard.group.0));
            if !Box::pin(wait_for_token(shared, context, shard, wanted)).await? {
                return Ok(Ready::AskLeader);
            }
            age = age_here(shard);
        }
    }
    if is_sealed() {
        if !matches!(level, Level::Stale) {
            Box::pin(routing::wait_for_children(shared, context, shard.group.0)).await?;
            return Ok(Ready::AskChildren);
        }
        age = None;
    }
    let term = shard.leadership().term;
    // Taken before the row is read: the row may be newer than the receipt says, never older. The
    // token is taken after it.
    let index = shard.claim(shard.reader.applied());
    let receipt = shared.receipt(shard, level.delivered(), term, index);
    Ok(Ready::Here(Receipt { age_bound: age.map(duration), ..receipt }))
}

/// Whether a token may name a child of this shard, which only its leader can rule out. The other
/// way round needs no care: a child begins with all that its parents ever had.
fn names_newer_shard(shared: &Shared, token: &SessionToken, shard: &Shard) -> bool {
    let Some(map) = shared.map.get() else { return false };
    let is_unknown = |id| map.shard(GroupId(id)).is_none();
    let mut younger = token.parts.iter().filter(|part| part.shard > shard.group.0).peekable();
    // The map may have changed since the read was routed by it.
    let may = younger.peek().is_some() && is_unknown(shard.group.0)
        || token.map_epoch > map.epoch() && younger.any(|part| is_unknown(part.shard));
    may && !shared.config.bugs.is(Bug::ParentIgnoresToken)
}

/// Waits until this replica has applied all that was answered before.
async fn confirm(
    shared: &Shared,
    context: &Context,
    shard: &Shard,
    by_lease: bool,
) -> Result<(), Failure> {
    let started = Instant::now();
    let index = match read_index(shared, context, shard, by_lease).await {
        Err(_) if shared.config.bugs.is(Bug::ReadsWithoutLeader) => shard.reader.applied(),
        index => index?,
    };
    context.passed("leader confirmed");
    wait_applied(context, shard, index).await?;
    context.passed("applied");
    shared.admission.reads.observe(started.elapsed());
    Ok(())
}

/// How old the applied state of this replica is at most, if that is known.
fn age_here(shard: &Shard) -> Option<Duration> {
    shard.age().filter(|(_, index)| shard.gate.applied() >= *index).map(|(age, _)| age)
}

/// Waits until this replica's state is at most this old; returns how old it is. As in a receipt,
/// that counts from the beginning of the read.
async fn within(
    shared: &Shared,
    context: &Context,
    shard: &Shard,
    most: Duration,
) -> Result<Duration, Failure> {
    if let Some((age, index)) = shard.age().filter(|(age, _)| *age <= most) {
        // What is missing was committed before, and is on its way.
        let until = context.deadline.min(Instant::now() + most.saturating_sub(age));
        let _ = timeout_at(until, shard.gate.wait(index)).await;
    }
    if let Some(age) = age_here(shard).filter(|age| *age <= most) {
        return Ok(age);
    }
    confirm(shared, context, shard, false).await.map_err(|why| {
        let known = shard.age().map_or("of unknown age".to_owned(), |(age, _)| {
            format!("up to {} ms old", age.as_millis())
        });
        let message = format!(
            "this node's replica of shard {} is {known}, more than max_staleness allows, and \
             cannot catch up now: {}",
            shard.group.0, why.message
        );
        Failure { shard: shard.group.0, ..Failure::of(Reason::TooStale, message) }
    })?;
    // All that was answered before the read began is there.
    Ok(Duration::ZERO)
}

/// The index that a linearizable read of this shard has to see (Raft thesis §6.4).
async fn read_index(
    shared: &Shared,
    context: &Context,
    shard: &Shard,
    by_lease: bool,
) -> Result<Index, Failure> {
    let give_up = context.deadline.min(context.started + LEADER_TIMEOUT);
    let mut leadership = shard.watch_leadership();
    loop {
        let now = *leadership.borrow_and_update();
        if now.is_outside {
            return Err(no_leader(shard, LEFT));
        }
        let place = routing::leader_of(shard, now);
        if place != LeaderLocation::Unknown {
            let (grant, granted) = oneshot::channel();
            if !shared.engine.read(ReadRequest { group: shard.group, by_lease, grant }) {
                shared.metrics.shed(Shed::Reads).inc();
                let message = "too many requests wait in this node; try again";
                return Err(retry_after(Failure::of(Reason::Overloaded, message), 100));
            }
            match timeout_at(context.deadline, granted).await {
                Ok(Ok(ReadGrant::Ready(index))) => return Ok(index),
                Ok(Ok(ReadGrant::Dropped | ReadGrant::NoReplica) | Err(_)) => {}
                Err(_) => {
                    let failure = read_timeout("a quorum to confirm the shard's leader");
                    return Err(Failure { shard: shard.group.0, ..failure });
                }
            }
        }
        Box::pin(wait_for_change(&mut leadership, place, give_up)).await;
        if Instant::now() >= give_up {
            return Err(no_leader(shard, "it has no leader that this node knows of"));
        }
    }
}

async fn wait_applied(context: &Context, shard: &Shard, index: Index) -> Result<(), Failure> {
    if shard.gate.applied() >= index {
        return Ok(());
    }
    let applied = async {
        let left = async { shard.watch_leadership().wait_for(|now| now.is_outside).await.is_ok() };
        tokio::select! {
            biased;
            () = shard.gate.wait(index) => Ok(()),
            _ = left => Err(no_leader(shard, LEFT)),
        }
    };
    Box::pin(timeout_at(context.deadline, applied)).await.map_err(|_| {
        let failure = read_timeout("this replica to apply what is committed");
        Failure { shard: shard.group.0, ..failure }
    })?
}

/// Waits up to half of the time for the token's index; false = this replica is behind, and the
/// leader should be asked.
async fn wait_for_token(
    shared: &Shared,
    context: &Context,
    shard: &Shard,
    wanted: Index,
) -> Result<bool, Failure> {
    if shard.gate.applied() >= wanted || shared.config.bugs.is(Bug::IgnoresToken) {
        return Ok(true);
    }
    if shard.leadership().leader == Some(shard.replica.node) {
        let committed = read_index(shared, context, shard, false).await?;
        if committed < wanted {
            let message = format!(
                "the token names index {wanted} of shard {}, whose leader has committed only \
                 {committed}",
                shard.group.0
            );
            let failure =
                Failure { shard: shard.group.0, ..Failure::of(Reason::TokenAhead, message) };
            return Err(failure);
        }
        wait_applied(context, shard, wanted).await?;
        return Ok(true);
    }
    let half = Instant::now() + context.left() / 2;
    let reached = timeout_at(half, shard.gate.wait(wanted)).await.is_ok();
    Ok(reached || shared.config.bugs.is(Bug::AnswersBehindToken))
}

/// The newest row: from memory at once, else from the tree on the reader pool.
///
/// # Errors
/// READ_TIMEOUT when the disk takes too long, REPLICA_DAMAGED for a row that does not decode; a
/// failed disk ends the process.
pub async fn row(
    shared: &Shared,
    context: &Context,
    shard: &Arc<Shard>,
    key: RowKey,
) -> Result<Option<Bytes>, Failure> {
    match shard.reader.try_get(&key) {
        Lookup::Found(row) => return Ok(Some(row)),
        Lookup::Absent => return Ok(None),
        Lookup::Tree => {}
    }
    let reader = shard.reader.clone();
    match Box::pin(from_disk(context, &shared.read_threads, move || reader.get(&key))).await {
        Ok(Ok(row)) => Ok(row),
        Ok(Err(error)) => Err(storage_failure(shared, shard, &error)),
        Err(failure) => Err(Failure { shard: shard.group.0, ..failure }),
    }
}

/// Reads on a thread that may wait for the disk, for as long as the call has time.
///
/// # Errors
/// READ_TIMEOUT when no thread is free or the disk does not answer until then.
pub async fn from_disk<T: Send + 'static>(
    context: &Context,
    threads: &Arc<Semaphore>,
    read: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    let on_a_thread = async {
        let permit = threads.clone().acquire_owned().await.ok()?;
        // The permit ends with the read, which may outlast its call.
        let work = tokio::task::spawn_blocking(move || (read(), permit));
        work.await.ok().map(|(read, _)| read)
    };
    match timeout_at(context.deadline, on_a_thread).await {
        Ok(Some(read)) => Ok(read),
        Ok(None) => Err(Failure::of(Reason::Internal, "the reader was stopped")),
        Err(_) => Err(read_timeout("the disk")),
    }
}

/// What a failed read of the storage means for its call.
pub fn storage_failure(shared: &Shared, shard: &Shard, error: &StorageError) -> Failure {
    if error.is_fatal() {
        shared.engine.fail(error);
    }
    shard.set_damaged(&error.to_string());
    damaged_failure(shard)
}

/// The failure of a read of a damaged replica.
pub fn damaged_failure(shard: &Shard) -> Failure {
    let message = format!("this node's replica of shard {} is damaged", shard.group.0);
    Failure { shard: shard.group.0, ..Failure::of(Reason::ReplicaDamaged, message) }
}

#[cfg(test)]
mod tests {
    use tonic::metadata::MetadataMap;

    use super::*;

    #[tokio::test]
    async fn a_read_that_gets_no_thread_in_time_ends_with_its_call() {
        let threads = Arc::new(Semaphore::new(1));
        let (release, busy) = std::sync::mpsc::channel::<()>();
        let hangs = {
            let (threads, context) = (threads.clone(), context("50m"));
            tokio::spawn(async move { from_disk(&context, &threads, move || busy.recv()).await })
        };
        let outlasted = hangs.await.expect("it ends").expect_err("the disk hangs");
        assert_eq!(outlasted.reason(), Reason::ReadTimeout);
        // The first call has ended, and its thread still waits for the disk.
        let context = context("50m");
        let read = from_disk(&context, &threads, || ());
        let read = tokio::time::timeout(Duration::from_secs(5), read).await;
        let refused = read.expect("it ends in time").expect_err("no thread was free");
        assert_eq!(refused.reason(), Reason::ReadTimeout);
        drop(release);
    }

    fn context(timeout: &str) -> Context {
        let mut metadata = MetadataMap::new();
        metadata.insert("grpc-timeout", timeout.parse().expect("ascii"));
        Context::of(&metadata)
    }
}
