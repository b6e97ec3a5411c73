//! Ack level `all` for a transaction across shards.
//!
//! Two-phase commit must not hold keys while it waits for a slow voter, so it uses quorums.
//! Afterwards, each shard that may have been written logs a *probe*: a Batch that reads one of the
//! written keys, with ack level `all`. It waits for the intent on that key, so every voter that
//! confirms it also has the transaction's writes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use quorate_proto::raft::v1::command_operation::Kind;
use quorate_proto::raft::v1::{CommandOperation, GetKey};
use quorate_proto::v1::{AckLevel, BatchResponse, Failure, Outcome, Program, Reason};
use quorate_raft::GroupId;

use crate::context::RequestContext;
use crate::node_context::NodeContext;
use crate::outcome::retry_after;
use crate::validate::invalid;
use crate::write::{self, ValidatedWrite, WriteCommand, WriteOutput};
use crate::{keyspace, routing};

/// The most probes that one transaction has in flight.
const PROBES_MAX: usize = 16;

/// The voters of all shards that a transaction may write.
pub(super) struct AllVoters<'a> {
    node_ctx: &'a Arc<NodeContext>,
    context: &'a RequestContext,
    write: &'a ValidatedWrite,
    /// The keys that it may write.
    keys: Vec<Bytes>,
}

impl<'a> AllVoters<'a> {
    /// Returns `None` if a quorum satisfies both the request and its keyspace.
    pub(super) fn if_required(
        node_ctx: &'a Arc<NodeContext>,
        context: &'a RequestContext,
        write: &'a ValidatedWrite,
        program: &Program,
    ) -> Result<Option<Self>, Failure> {
        let keyspace = write.destination().keyspace_in(&node_ctx.map()?)?;
        if !write.needs_all_voters(keyspace.settings()) {
            return Ok(None);
        }
        let locks = program.lock_set();
        if locks.ranges.iter().any(|range| range.deletes) {
            let message = "ack level `all` does not support a range delete in a transaction across \
                           shards; name the keys, or use `quorum` if the keyspace allows it";
            return Err(invalid(Reason::BadRequest, "ack", message));
        }
        let keys = locks.keys.into_iter().filter(|it| it.exclusive).map(|it| it.key).collect();
        Ok(Some(Self { node_ctx, context, write, keys }))
    }

    /// Refuses the transaction while a voter is unavailable, as a leader refuses a plain write.
    pub(super) async fn check_available(&self) -> Result<(), Failure> {
        self.probe_all().await.map_err(|failure @ Failure { shard, .. }| {
            // These outcomes are the probe's. The transaction has not begun.
            if !matches!(failure.outcome(), Outcome::Applied | Outcome::Unknown) {
                return failure;
            }
            let message = "ack level `all` needs every voter of each written shard, but one did \
                           not respond; retry later, or use `quorum` if the keyspace allows it";
            retry_after(Failure { shard, ..Failure::of(Reason::NoQuorum, message) }, 1_000)
        })
    }

    /// Waits until every voter has the transaction's writes, and records that in the receipt.
    pub(super) async fn confirm(&self, output: &mut WriteOutput) -> Result<(), Failure> {
        let Some(receipt) = output.applied_receipt() else {
            return Ok(());
        };
        self.probe_all().await.map_err(|Failure { shard, .. }| {
            let message = "the transaction is committed, and durable on a quorum of its shards, \
                           but not every voter confirmed it; a retry in the same session waits \
                           again";
            Failure { shard, ..Failure::of(Reason::FewerCopies, message) }
        })?;
        receipt.set_ack(AckLevel::All);
        receipt.copies = receipt.replicas;
        Ok(())
    }

    async fn probe_all(&self) -> Result<(), Failure> {
        loop {
            let (map, mut by_shard) = (self.node_ctx.map()?, BTreeMap::new());
            for key in &self.keys {
                let owner = keyspace::owner(map.proto(), self.write.keyspace(), key)?;
                by_shard.insert(owner.id, key.clone());
            }
            let probes = stream::iter(by_shard).map(|(shard, key)| self.probe(GroupId(shard), key));
            if probes.buffer_unordered(PROBES_MAX).try_all(std::future::ready).await? {
                return Ok(());
            }
        }
    }

    /// Returns `false` if the shard has been replaced, so that one key no longer stands for all.
    async fn probe(&self, shard: GroupId, key: Bytes) -> Result<bool, Failure> {
        let (node_ctx, started) = (self.node_ctx, tokio::time::Instant::now());
        let context =
            &RequestContext { hops: 0, started, stream_slot: None, ..self.context.clone() };
        let get = CommandOperation { key, kind: Some(Kind::Get(GetKey {})), ..Default::default() };
        let mut probe = WriteCommand::batch(vec![get]);
        probe.options.keyspace.clone_from(&self.write.options().keyspace);
        probe.options.ack = AckLevel::All.into();
        let mut probe =
            ValidatedWrite::new(probe, self.write.destination().clone(), &node_ctx.rules)?;
        match write::write(node_ctx, context, &mut probe).await? {
            WriteOutput::Operations(BatchResponse { receipt: Some(it), .. })
                if it.shard == shard.0 =>
            {
                Ok(true)
            }
            _ => routing::wait_for_children(node_ctx, context, shard).await.map(|()| false),
        }
    }
}
