//! A request at the local writer: its reads, waits, proposals and receipt.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt};
use quorate_admission::Parked;
use quorate_crdt::replica::{Observed, Round};
use quorate_crdt::{Applied, Cell, Command, Dot, Rejected, Seen};
use quorate_proto::map::voters;
use quorate_proto::method::Method;
use quorate_proto::v1::{Coordination, Copies, Failure, Outcome, ReadLevel, Reason, Receipt};
use quorate_router::context::read_timeout;
use quorate_router::routing::{LEADER_TIMEOUT, RETRY_DELAY, wait_for_route};
use tokio::time::{Instant, timeout_at};

use super::quorum::wait_among;
use super::target::{Target, node_names, replica_count};
use crate::access::{self, AccessError, ShardView};
use crate::proposal::Committed;
use crate::rows::RowsError;
use crate::writer::Writer;
use crate::{peers, rounds};

/// A request on a node that has an open writer of its shard.
pub(super) struct Local<'a> {
    pub target: &'a Target<'a>,
    pub writer: Arc<Writer>,
    method: Method,
}

impl<'a> Local<'a> {
    pub fn find(target: &'a Target<'a>, method: Method) -> Option<Self> {
        let local = Self { target, writer: target.ctx.writer(target.shard)?, method };
        (!local.is_replaced(local.writer.id)).then_some(local)
    }

    /// Whether the latest map has removed a writer, which may still be open to hand over.
    fn is_replaced(&self, writer: u64) -> bool {
        let current = self.target.node_ctx().map.get();
        let map = current.as_ref().unwrap_or(&self.target.map).proto();
        map.is_tombstoned(self.target.shard.0, writer)
    }

    /// How many of the writers in [`Self::writer_count`] have a local update on disk.
    pub fn copies(&self, dot: Dot) -> usize {
        self.writer.replica.copies(dot, |writer| self.is_replaced(writer))
    }

    /// Frees the request's place in admission control while it waits for other nodes. Otherwise, a
    /// partition would let coordinated requests crowd out those that need no coordination.
    pub fn park(&self) -> Option<Parked> {
        self.target.context.park()
    }

    /// Waits for the `required` updates, leaving time to try other writers. Returns whether they
    /// have arrived.
    pub async fn catch_up(&self, required: &Seen) -> bool {
        if self.writer.replica.has_seen(required) {
            return true;
        }
        let _parked = self.park();
        let arrived = self.writer.wait_until(|replica| replica.has_seen(required));
        timeout_at(self.target.halfway(), arrived).await.is_ok()
    }

    /// The number of writers for `copies` and `reads`. It includes voters that this replica has not
    /// yet seen open, and excludes replaced peers, which receive no more updates.
    pub fn writer_count(&self) -> usize {
        let (current, shard) = (self.target.node_ctx().map.get(), self.target.shard);
        let map = current.as_ref().unwrap_or(&self.target.map).proto();
        let voters = voters(map.replicas_of(shard.0)).filter(|voter| !voter.is_lost()).count();
        let ledger = self.writer.replica.ledger();
        let counts = |id: &&u64| **id == self.writer.id || !map.is_tombstoned(shard.0, **id);
        ledger.writers.keys().filter(counts).count().max(voters)
    }

    /// Runs [`wait_among`] the writers of [`Self::writer_count`].
    pub async fn wait_for_replicas<F: Future>(
        &self,
        copies: Copies,
        wait: impl Fn(usize) -> F,
    ) -> (F::Output, usize) {
        let changed = |writers| self.writer.wait_until(move |_| self.writer_count() != writers);
        wait_among(copies, || self.writer_count(), changed, wait).await
    }

    /// The nodes of the open writers.
    pub fn writer_nodes(&self) -> Vec<u64> {
        self.writer.replica.ledger().writers.values().map(|writer| writer.node).collect()
    }

    /// Runs a query on the rows and the journal.
    pub async fn query<T: Send + 'static>(
        &self,
        query: impl Fn(&mut ShardView<'_, '_>) -> Result<T, RowsError> + Send + Sync + 'static,
    ) -> Result<Observed<T>, Failure> {
        let node_ctx = self.target.node_ctx();
        let threads = match self.method {
            Method::ListKeys | Method::AwaitThreshold => &node_ctx.scan_threads,
            _ => &node_ctx.read_threads,
        };
        let user = self.target.context.principal;
        let read = access::read(&self.writer, self.target.schema, threads, user, query);
        match timeout_at(self.target.context.deadline, read).await {
            Ok(result) => result.map_err(|error| self.access_failure(error)),
            Err(_) => Err(not_applied(read_timeout("the disk"))),
        }
    }

    pub async fn counter(&self, key: &Bytes) -> Result<Cell, Failure> {
        let key = key.clone();
        Ok(self.query(move |view| view.cell(&key, b"")).await?.value)
    }

    pub async fn is_sealed(&self, key: &Bytes) -> Result<bool, Failure> {
        let key = key.clone();
        Ok(self.query(move |view| view.is_sealed(&key)).await?.value)
    }

    pub fn access_failure(&self, error: AccessError) -> Failure {
        match error {
            AccessError::NotOpen => self.target.no_writer(),
            AccessError::UnseenContext => self.target.token_ahead(),
            AccessError::NeedsRights { missing } => {
                self.target.failure(Reason::NoRights, format!("{missing} rights are missing"))
            }
            AccessError::Failed(failure) => {
                not_applied(Failure { shard: self.target.shard.0, ..failure })
            }
        }
    }

    /// Fetches the updates that a read must include. Returns a receipt that says how many writers
    /// were consulted, and how many there were at that time.
    pub async fn gather(
        &self,
        coordination: Coordination,
        reads: Option<Copies>,
    ) -> Result<Receipt, Failure> {
        let writers = self.writer_count();
        replica_count("reads", reads, writers)?;
        let receipt = |consulted: usize, replicas: usize| Receipt {
            consulted: consulted as u32,
            replicas: replicas as u32,
            // Not for a sealed key, whose erase this replica may have missed.
            exact: coordination == Coordination::AllWriters,
            ..self.receipt(0)
        };
        if coordination == Coordination::None {
            return Ok(receipt(1, writers));
        }
        let (_parked, deadline) = (self.park(), self.target.deadline());
        if coordination == Coordination::Requested {
            let consult = |count| self.consult(count, deadline);
            let (consulted, writers) =
                self.wait_for_replicas(reads.unwrap_or_default(), consult).await;
            return Ok(receipt(consulted?, writers));
        }
        self.consult_all(deadline).await?;
        // This includes replaced writers that are still handing over.
        let open = self.writer_nodes().len();
        Ok(receipt(open, open))
    }

    /// Waits until this replica has every update that was acknowledged so far.
    pub async fn consult_all(&self, deadline: Instant) -> Result<(), Failure> {
        let round = rounds::run(self.target.ctx, &self.writer, Round::exact_read(), deadline);
        Box::pin(round).await.map(drop).map_err(not_applied)
    }

    /// Waits until this replica has the updates of the `count` fastest writers, including itself.
    pub async fn consult(&self, count: usize, deadline: Instant) -> Result<usize, Failure> {
        let mut silent = BTreeSet::new();
        let fetch_enough = async {
            self.writer.wait_until(|replica| replica.ledger().writers.len() >= count).await;
            let mut fetches = FuturesUnordered::new();
            for (&id, writer) in &self.writer.replica.ledger().writers {
                if id != self.writer.id && !self.is_replaced(id) {
                    silent.insert(writer.node);
                    fetches.push(self.fetch_from(id, writer.node));
                }
            }
            for _ in 1..count {
                silent.remove(&fetches.next().await?);
            }
            Some(())
        };
        if let Ok(Some(())) = timeout_at(deadline, fetch_enough).await {
            return Ok(count);
        }
        let cause = match silent.is_empty() {
            true => "too few are open".to_owned(),
            false => format!("those of {} did not arrive", node_names(silent)),
        };
        let shard = self.target.shard;
        let message = format!(
            "the read needs the updates of {count} writers of shard {shard}, but {cause}",
            shard = shard.0
        );
        Err(self.target.failure(Reason::WriterSilent, message))
    }

    /// Waits until this replica has what another writer has now, and returns that writer's node.
    async fn fetch_from(&self, writer: u64, node: u64) -> u64 {
        loop {
            let heads = peers::heads(self.target.ctx, node, self.target.shard, writer, 0).await;
            if let Ok(heads) = heads {
                self.writer.wait_until(|replica| replica.contains(&heads)).await;
                return node;
            }
            wait_for_route(self.target.node_ctx(), self.target.shard, RETRY_DELAY).await;
        }
    }

    /// Commits a command at most once, and returns its index and result. Also waits until it is
    /// applied here, if time allows.
    pub async fn commit(&self, command: &Command) -> Result<(u64, Applied), Failure> {
        let (target, deadline) = (self.target, self.target.deadline());
        let give_up = deadline.min(Instant::now() + LEADER_TIMEOUT);
        loop {
            let failure = match timeout_at(deadline, self.propose(command)).await {
                Ok(Ok(Committed { index, result: Ok(applied) })) => {
                    let _ = timeout_at(deadline, self.writer.wait_applied(index)).await;
                    return Ok((index, applied));
                }
                Ok(Ok(Committed { result: Err(rejected), .. })) => {
                    let failure = target.failure(rejected.reason(), rejected.to_string());
                    if !matches!(rejected, Rejected::Erasing | Rejected::Unsettled) {
                        return Err(failure);
                    }
                    failure
                }
                Ok(Err(failure)) if failure.reason() == Reason::NoLeader => failure,
                Ok(Err(failure)) => return Err(failure),
                Err(_) => return Err(self.timed_out("a majority of the shard")),
            };
            if Instant::now() + 2 * RETRY_DELAY >= give_up {
                return Err(failure);
            }
            wait_for_route(target.node_ctx(), target.shard, RETRY_DELAY).await;
        }
    }

    async fn propose(&self, command: &Command) -> Result<Committed, Failure> {
        let target = self.target;
        // A proposal from the minority side of a partition would only make the outcome unknown.
        if !target.reaches_majority() {
            let message = format!("this node cannot reach a majority of shard {}", target.shard.0);
            return Err(target.failure(Reason::NoLeader, message));
        }
        Box::pin(peers::propose(target.ctx, target.shard, command)).await
    }

    /// The failure of a write that is still in flight at its deadline.
    pub fn timed_out(&self, waited_for: &str) -> Failure {
        let message = format!("deadline exceeded while the write waited for {waited_for}");
        let failure = self.target.failure(Reason::OutcomeUnknown, message);
        Failure { code: Reason::ReadTimeout.code() as i32, ..failure }
    }

    /// The fields that all receipts have. Writers are counted by the latest map, so this must be
    /// called when they are counted: its epoch tells a client which replicas those were.
    pub fn receipt(&self, unsettled: u64) -> Receipt {
        let Target { map, shard, .. } = self.target;
        Receipt {
            level: ReadLevel::Eventual.into(),
            shard: shard.0,
            node_id: self.target.node_ctx().node.0,
            map_epoch: self.target.node_ctx().map.epoch(),
            history: map.proto().history.clone(),
            history_mark: map.proto().history_mark(),
            replicas: self.writer_count() as u32,
            unsettled,
            ..Receipt::default()
        }
    }
}

/// Marks the failure of a read, which has no outcome, for a write that it precedes.
fn not_applied(failure: Failure) -> Failure {
    Failure { outcome: Outcome::NotApplied.into(), ..failure }
}
