//! The duties of a writer whose replica leads its shard.
//!
//! They run concurrently, so that one which waits for an unreachable writer delays no other. A new
//! leader finds all unfinished work in the shard's rows.

use std::time::Duration;

use quorate_crdt::replica::Replica;
use quorate_crdt::{Applied, Command};
use quorate_proto::ids::Incarnation;
use quorate_proto::raft::v1::GetHeadsRequest;
use quorate_proto::v1::{ClusterMap, Failure};
use quorate_raft::GroupId;
use quorate_router::jobs::Job;
use quorate_router::led::LedShard;
use quorate_util::backoff::Backoff;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use crate::backoff::BACKOFF;
use crate::context::EventualContext;
use crate::writer::Writer;
use crate::{peers, proposal, rounds};

/// The pause after a small Settle, in which updates accumulate.
const SETTLE_INTERVAL: Duration = Duration::from_millis(50);
const SETTLE_BYTES: usize = 256 << 10;
/// How long a round may take before it starts again.
const ROUND_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to check that a writer without a replica still has its journal.
const ORPHAN_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until it is dropped.
pub(crate) async fn run(ctx: &EventualContext, writer: &Writer) {
    let leader = Leader { ctx, writer };
    tokio::join!(leader.settle(), leader.erase(), leader.run_rounds(), leader.close_lost_writers());
}

struct Leader<'a> {
    ctx: &'a EventualContext,
    writer: &'a Writer,
}

impl Leader<'_> {
    /// Waits until this replica leads and `find` returns work. Under load the writer changes with
    /// every sync, so the checks are spaced out.
    async fn next<T>(&self, find: impl Fn(&Replica) -> Option<T>) -> T {
        let mut is_repeated = false;
        loop {
            let changed = self.writer.changed();
            if let Some(work) = self.writer.leads().then(|| find(&self.writer.replica)).flatten() {
                return work;
            }
            if std::mem::replace(&mut is_repeated, true) {
                sleep(SETTLE_INTERVAL).await;
            }
            changed.await;
        }
    }

    /// Proposes a command, and returns its result if it took effect.
    async fn commit(&self, command: &Command) -> Option<Applied> {
        let committed = proposal::propose(&self.ctx.node_ctx, self.writer.shard, command).await;
        let committed = committed.inspect_err(|failure| self.report(failure)).ok()?;
        self.writer.wait_applied(committed.index).await;
        committed.result.ok()
    }

    fn report(&self, failure: &Failure) {
        if let Some(led) = LedShard::find(&self.ctx.node_ctx, self.writer.shard) {
            led.report(Job::CrdtSettling, failure);
        }
    }

    /// Proposes commands in turn, and pauses unless all took effect.
    async fn commit_all(&self, commands: &[Command], backoff: &mut Backoff) {
        let mut succeeded = !commands.is_empty();
        for command in commands {
            succeeded &= self.commit(command).await.is_some();
        }
        if succeeded { backoff.reset() } else { sleep(backoff.next_delay()).await }
    }

    async fn settle(&self) {
        loop {
            let command = self.next(|replica| replica.next_settle(SETTLE_BYTES)).await;
            let settled = match self.commit(&command).await {
                Some(Applied::Settled { settled, .. }) => settled,
                _ => 0,
            };
            self.ctx.host.metrics.counts.settled_updates.inc_by(settled as u64);
            if settled == 0 || !is_large(&command) {
                sleep(SETTLE_INTERVAL).await;
            }
        }
    }

    async fn erase(&self) {
        let mut backoff = BACKOFF;
        loop {
            let pages = self.next(|replica| non_empty(replica.erase_pages())).await;
            self.commit_all(&pages, &mut backoff).await;
        }
    }

    /// Finishes seals and retires origins.
    async fn run_rounds(&self) {
        let mut backoff = BACKOFF;
        loop {
            let round = self.next(Replica::leader_round).await;
            let deadline = Instant::now() + ROUND_TIMEOUT;
            let commands = rounds::run(self.ctx, self.writer, round, deadline).await;
            let commands = commands.inspect_err(|failure| self.report(failure));
            self.commit_all(&commands.unwrap_or_default(), &mut backoff).await;
        }
    }

    /// Closes the writers that can never hand their journal over. Silence is not enough.
    async fn close_lost_writers(&self) {
        loop {
            for orphan in self.next(|replica| non_empty(self.orphans(replica))).await {
                let close = Command::CloseWriter { writer: orphan.id, lost: true, after: vec![] };
                if (orphan.is_abandoned || self.has_no_journal(&orphan).await)
                    && self.writer.replica.ledger().is_open(orphan.id)
                    && self.commit(&close).await.is_some()
                {
                    let (shard, replica, peer) = (self.writer.shard, orphan.id, orphan.node);
                    warn!(shard = shard.0, replica, peer, "writer: closed without a handover");
                }
            }
            sleep(ORPHAN_INTERVAL).await;
        }
    }

    fn orphans(&self, replica: &Replica) -> Vec<Orphan> {
        let (Some(map), ledger) = (self.ctx.node_ctx.map.get(), replica.ledger()) else {
            return Vec::new();
        };
        let writers = ledger.writers.iter();
        writers.filter_map(|(id, it)| Orphan::of(map.proto(), self.writer.shard, *id, it)).collect()
    }

    async fn has_no_journal(&self, orphan: &Orphan) -> bool {
        let request =
            GetHeadsRequest { shard: self.writer.shard.0, writer: orphan.id, min_index: 0 };
        let response = timeout(ORPHAN_INTERVAL, peers::call(self.ctx, orphan.node, request)).await;
        matches!(response, Ok(Ok(response)) if response.gone)
    }
}

/// An open writer whose replica the map has removed or given up.
struct Orphan {
    id: u64,
    node: u64,
    /// Whether the cluster has also given up the data directory with its journal.
    is_abandoned: bool,
}

impl Orphan {
    fn of(
        map: &ClusterMap,
        shard: GroupId,
        id: u64,
        writer: &quorate_crdt::Writer,
    ) -> Option<Self> {
        // Neither holds in a map that is older than the writer, and so may lack its directory.
        if !map.is_tombstoned(shard.0, id) && !map.replica(shard.0, id)?.is_lost() {
            return None;
        }
        let node = map.node(writer.node).filter(|node| !node.is_gone());
        let directory = node.and_then(|node| Incarnation::from_bytes(&node.incarnation));
        Some(Self { id, node: writer.node, is_abandoned: directory != Some(writer.incarnation) })
    }
}

fn is_large(command: &Command) -> bool {
    let Command::Settle(updates) = command else { return false };
    updates.iter().map(|update| update.size()).sum::<usize>() >= SETTLE_BYTES / 2
}

fn non_empty<T>(items: Vec<T>) -> Option<Vec<T>> {
    (!items.is_empty()).then_some(items)
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::MapNode;

    use super::*;

    #[test]
    fn only_a_map_that_has_known_a_writer_abandons_it() {
        let incarnation = Incarnation(7).to_bytes().to_vec().into();
        let nodes = vec![MapNode { id: 1, incarnation, ..MapNode::default() }];
        let map = ClusterMap { nodes, next_replica_id: 10, ..ClusterMap::default() };
        let is_abandoned = |id, node, directory| {
            let writer = quorate_crdt::Writer { node, incarnation: Incarnation(directory) };
            Orphan::of(&map, GroupId(5), id, &writer).map(|orphan| orphan.is_abandoned)
        };
        assert_eq!(is_abandoned(9, 1, 7), Some(false), "it can still hand over");
        assert_eq!(is_abandoned(9, 1, 8), Some(true), "its directory was replaced");
        assert_eq!(is_abandoned(9, 2, 7), Some(true), "its node was removed");
        assert_eq!(is_abandoned(10, 2, 8), None, "its node joined after this map");
    }
}
