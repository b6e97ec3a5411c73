//! What the write path does differently for a transaction.

use bytes::Bytes;
use prost::Message;
use quorate_multiraft::Shard;
use quorate_proto::method::Method;
use quorate_proto::raft::v1::CommandSession;
use quorate_proto::span::ShardSpan;
use quorate_proto::v1::{CommitRequest, Failure, Receipt};
use quorate_state_machine::{CommandResponse, command};

use super::command::WriteOptions;
use super::destination::Destination;
use super::is_replay;
use super::proposal::{LocalProposal, propose_local};
use super::validated::{ValidatedWrite, check_ack};
use crate::context::RequestContext;
use crate::node_context::NodeContext;
use crate::time;

impl ValidatedWrite {
    /// Wraps a transaction whose program and session are already validated.
    pub(crate) fn of_transaction(
        request: CommitRequest,
        keyspace: u32,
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
            required_features: request.required_features,
        };
        let command = command::txn(keyspace, request.program.unwrap_or_default(), session);
        Ok(Self::unrouted(command, anchor, options, Destination { keyspace, lane: None }))
    }

    /// Whether this is a transaction with keys or ranges outside `span`.
    pub(super) fn needs_coordinator(&self, span: &ShardSpan) -> bool {
        self.program().is_some_and(|program| !command::fits_in(&program.lock_set(), span))
    }

    /// Returns the cached response of a transaction across shards, if the leader has one. Apply
    /// checks the session first, and otherwise rejects a program that does not fit its shard.
    pub(crate) async fn replay(
        &self,
        node_ctx: &NodeContext,
        context: &RequestContext,
        shard: &Shard,
    ) -> Option<(Receipt, CommandResponse)> {
        if !is_replay(node_ctx, context, shard, self).await {
            return None;
        }
        let mut command = self.command.clone();
        if command::needs_clock(&command) {
            command.clock_ms = time::ttl_clock(node_ctx, context, shard).await.ok()?;
        }
        let payload = command::encode(&mut command, shard.group.0, shard.epoch);
        let proposed = propose_local(node_ctx, context, shard, LocalProposal::new(payload)).await;
        proposed.ok()?.filter(|(_, response)| matches!(response, CommandResponse::Transaction(_)))
    }

    pub(crate) fn keyspace(&self) -> u32 {
        self.destination.keyspace
    }

    pub(crate) fn destination(&self) -> Destination {
        self.destination
    }

    pub(crate) fn options(&self) -> &WriteOptions {
        &self.options
    }

    pub(crate) fn session(&self) -> Option<&CommandSession> {
        self.command.session.as_ref()
    }
}
