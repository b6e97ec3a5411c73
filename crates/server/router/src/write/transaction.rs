//! What the write path does differently for a program: a transaction, or a write with a lease or
//! fence.

use bytes::Bytes;
use prost::Message;
use quorate_multiraft::ReplicaHandle;
use quorate_proto::method::Method;
use quorate_proto::raft::v1::CommandSession;
use quorate_proto::span::ShardSpan;
use quorate_proto::v1::{CommitRequest, Failure, Program, Reason, Receipt};
use quorate_state_machine::program::Guards;
use quorate_state_machine::{CommandResponse, command};

use super::command::WriteOptions;
use super::destination::Destination;
use super::guarded;
use super::guards::check_fence;
use super::proposal::propose_local;
use super::validated::{ValidatedWrite, check_ack};
use crate::context::RequestContext;
use crate::keyspace::Resolved;
use crate::node_context::NodeContext;
use crate::proposal::LocalProposal;
use crate::time;
use crate::validate::{check_lease, within};

impl ValidatedWrite {
    /// Wraps a transaction whose program and session are already validated.
    pub(crate) fn of_transaction(
        request: CommitRequest,
        keyspace: Resolved,
        anchor: Bytes,
        session: Option<CommandSession>,
    ) -> Result<Self, Failure> {
        check_ack(request.ack)?;
        let options = WriteOptions {
            method: Method::Commit,
            request_bytes: request.encoded_len(),
            keyspace: request.keyspace,
            session: request.session,
            route: request.route,
            ack: request.ack,
            after: request.after,
            guards: None,
            required_features: request.required_features,
        };
        let guards =
            Guards { fence: check_fence(request.lock, request.fence)?, ..Guards::default() };
        let program = request.program.unwrap_or_default();
        let command = command::guarded_txn(keyspace.id, program, guards, session);
        Ok(Self::unrouted(
            command,
            anchor,
            options,
            Destination { keyspace: Some(keyspace), lane: None },
        ))
    }

    /// Validates the leases and the fence of a write, and replaces its command with a program.
    pub(crate) fn convert_to_program(&mut self) -> Result<Program, Failure> {
        let (plain, operations) = (self.operations().to_vec(), self.batch_operations());
        if plain.is_empty() || self.destination.lane.is_some() {
            let message = "an append or a Cancel cannot have a lease or a fence";
            return Err(Failure::of(Reason::BadRequest, message));
        }
        for (at, operation) in operations.iter().enumerate() {
            check_lease(operation).map_err(|failure| match self.options.method {
                Method::Batch => within(&format!("operations[{at}]"), failure),
                _ => failure,
            })?;
        }
        let given = self.options.guards.get_or_insert_default();
        given.operations = plain;
        let fence = check_fence(given.lock.clone(), given.fence)?;
        let guards = Guards { fence, ..Guards::default() };
        let (program, session) = (guarded::to_program(operations), self.command.session.take());
        self.command = command::guarded_txn(self.keyspace(), program.clone(), guards, session);
        Ok(program)
    }

    /// Whether this is a program that extends beyond `span`. A Batch may do so only with its lock;
    /// otherwise apply replays or rejects it.
    pub(super) fn needs_coordinator(&self, span: &ShardSpan) -> bool {
        self.lock_set().is_some_and(|locks| !command::fits_in(&locks, span))
            && self.operations().iter().all(|operation| span.contains(&operation.key))
    }

    /// Returns the cached response of a transaction across shards, if the leader has one. Apply
    /// checks the session first, and otherwise rejects a program that does not fit its shard.
    pub(crate) async fn replay(
        &self,
        node_ctx: &NodeContext,
        context: &RequestContext,
        shard: &ReplicaHandle,
    ) -> Option<(Receipt, CommandResponse)> {
        self.session()?;
        let mut command = self.command.clone();
        if command::needs_clock(&command) {
            command.clock_ms = time::ttl_clock(node_ctx, context, shard).await.ok()?;
        }
        let payload = command::encode(&mut command, shard.group.0, shard.epoch);
        let proposed = propose_local(node_ctx, context, shard, LocalProposal::new(payload)).await;
        proposed.ok()?.filter(|(_, response)| matches!(response, CommandResponse::Transaction(_)))
    }

    pub(crate) fn keyspace(&self) -> u32 {
        self.destination.keyspace_id()
    }

    pub(crate) fn destination(&self) -> &Destination {
        &self.destination
    }

    pub(crate) fn options(&self) -> &WriteOptions {
        &self.options
    }

    pub(crate) fn session(&self) -> Option<&CommandSession> {
        self.command.session.as_ref()
    }
}
