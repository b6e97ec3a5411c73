//! What the write path does differently for a transaction.

use bytes::Bytes;
use prost::Message;
use quorate_proto::method::Method;
use quorate_proto::raft::v1::CommandSession;
use quorate_proto::span::ShardSpan;
use quorate_proto::v1::{CommitRequest, Failure};
use quorate_state_machine::command;

use super::command::WriteOptions;
use super::destination::Destination;
use super::validated::{ValidatedWrite, check_ack};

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
