//! Forwarding of a command to another node.
//!
//! A command is re-encoded as a request of the released client API, which nodes of every version
//! accept. Batch can express most operations, so new methods and the node's own writes need nothing
//! here. The single-key methods keep their own requests, because a Batch is treated
//! differently: it has a lower size limit, cannot use the disk reserve, and has its own metrics.
//! Append has its own too, because a Batch names its keys. A transaction is forwarded as a Commit.

use quorate_proto::limits::DECODE_BYTES_MAX;
use quorate_proto::method::Method;
use quorate_proto::pipeline::{Answer, Operation};
use quorate_proto::raft::v1::command_operation::Kind;
use quorate_proto::raft::v1::{Fence, step_request, step_response};
use quorate_proto::v1::txn_client::TxnClient;
use quorate_proto::v1::{
    AppendRequest, BatchRequest, BatchResponse, BatchResult, CancelRequest, CommitRequest,
    CompareAndSetRequest, DeleteRequest, ExpireRequest, IncrementRequest, Program, PutRequest,
    Receipt, RouteHint, WriteSession,
};
use quorate_raft::SMALL_BYTES;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::command::WriteOptions;
use super::operation::to_ttl;
use super::output::WriteOutput;
use super::validated::ValidatedWrite;
use crate::connections::Pool;
use crate::forward::{Forward, LEADER_TIMEOUT, LostResponse, Patience, kv};
use crate::keyspace;

impl ValidatedWrite {
    /// Returns options that make the next node choose the same keyspace and lane.
    fn forwarded_options(&self) -> WriteOptions {
        let mut options = self.options.clone();
        options.keyspace = keyspace::forwarded_name(&options.keyspace);
        options.route = keyspace::pin(options.route, self.destination.keyspace_id());
        if self.destination.lane.is_some() && options.session.is_none() {
            options.route = options.route.map(|hint| RouteHint { shard: self.shard.0, ..hint });
        }
        options
    }

    /// Encodes the operations as a request. Returns `None` for a Cancel and for a transaction.
    fn to_request(&self) -> Option<Operation> {
        let operations = self.operations();
        let first = operations.first()?;
        let WriteOptions {
            method,
            keyspace,
            session,
            route,
            ack,
            after,
            required_features,
            guards,
            request_bytes: _,
        } = self.forwarded_options();
        let (ttl, keep_ttl) = (to_ttl(first.ttl_ms), first.keep_ttl);
        let lease_id = guards.as_ref().map_or(0, |guards| guards.lease_of(0));
        let (lock, fence) = guards.map(|it| (it.lock, it.fence)).unwrap_or_default();
        macro_rules! single_key {
            ($request:ident { $condition:ident $(, $argument:ident)* }) => {
                $request {
                    key: first.key.clone(),
                    $condition: first.condition.clone(),
                    return_previous: first.return_previous,
                    keyspace, session, route, required_features, ack, after, lock, fence,
                    $($argument),*
                }
            };
        }
        Some(match (method, first.kind.clone().filter(|_| operations.len() == 1)) {
            (Method::Put, Some(Kind::Put(value))) => Operation::Put(single_key!(PutRequest {
                condition,
                value,
                ttl,
                keep_ttl,
                lease_id
            })),
            (Method::CompareAndSet, Some(Kind::Put(value))) => {
                Operation::CompareAndSet(single_key!(CompareAndSetRequest {
                    expect,
                    value,
                    ttl,
                    keep_ttl,
                    lease_id
                }))
            }
            (Method::Delete, Some(Kind::Delete(_))) => {
                Operation::Delete(single_key!(DeleteRequest { condition }))
            }
            (Method::Increment, Some(Kind::Increment(delta))) => {
                Operation::Increment(single_key!(IncrementRequest {
                    condition,
                    delta,
                    ttl,
                    keep_ttl,
                    lease_id
                }))
            }
            (Method::Expire, Some(Kind::Expire(_))) => {
                Operation::Expire(single_key!(ExpireRequest { condition, ttl, keep_ttl }))
            }
            (_, Some(Kind::Append(value))) => {
                let append = AppendRequest {
                    value,
                    keyspace,
                    session,
                    route,
                    ack,
                    after,
                    ttl,
                    required_features,
                };
                Operation::Append(append)
            }
            _ => {
                let operations = self.batch_operations();
                let batch = BatchRequest {
                    operations,
                    keyspace,
                    session,
                    route,
                    required_features,
                    ack,
                    after,
                    lock,
                    fence,
                };
                Operation::Batch(batch)
            }
        })
    }

    fn to_commit_request(&self) -> Option<CommitRequest> {
        let program = Some(self.program().filter(|_| self.options.guards.is_none())?.clone());
        let Fence { lock, fence } = self.program_guards().fence.unwrap_or_default();
        let WriteOptions { keyspace, session, route, required_features, ack, after, .. } =
            self.forwarded_options();
        Some(CommitRequest {
            program,
            keyspace,
            route,
            session,
            required_features,
            ack,
            after,
            lock,
            fence,
        })
    }

    fn to_cancel_request(&self) -> CancelRequest {
        let WriteOptions { keyspace, session, route, required_features, .. } =
            self.forwarded_options();
        let WriteSession { id: session_id, sequence, .. } = session.unwrap_or_default();
        let key = self.key.clone();
        CancelRequest { key, session_id, sequence, keyspace, route, required_features }
    }
}

/// Converts the response of a single-key method to the general form.
macro_rules! from_single_key {
    ($response:ident $(, $extra:ident)?) => {
        BatchResponse {
            applied: $response.applied,
            results: vec![BatchResult {
                condition_held: $response.applied,
                found: $response.found,
                revision: $response.revision,
                create_revision: $response.create_revision,
                log_time: $response.log_time,
                previous: $response.previous,
                $($extra: $response.$extra,)?
                ..BatchResult::default()
            }],
            replayed: $response.replayed,
            receipt: $response.receipt,
            token: $response.token,
            ..BatchResponse::default()
        }
    };
}

#[tonic::async_trait]
impl Forward for ValidatedWrite {
    type Response = WriteOutput;
    const ON_LOSS: LostResponse = LostResponse::Write;
    const FOLLOWERS_FORWARD: bool = true;

    fn is_idempotent(&self) -> bool {
        self.options.session.is_some() || self.program().is_some_and(Program::is_read_only)
    }

    fn pool(&self) -> Pool {
        Pool::Long
    }

    fn patience(&self) -> Patience {
        Patience::Shared(LEADER_TIMEOUT)
    }

    fn receipt(output: &WriteOutput) -> Option<&Receipt> {
        match output {
            WriteOutput::Operations(response) => response.receipt.as_ref(),
            WriteOutput::Append(response) => response.receipt.as_ref(),
            WriteOutput::Cancel(response) => response.receipt.as_ref(),
            WriteOutput::Commit(response) => response.receipt.as_ref(),
            WriteOutput::CrossShard(_) => None,
        }
    }

    fn to_pipelined(&self, is_ordered: bool) -> Option<Operation> {
        // The stream is much cheaper than an RPC per write, and preserves order. A large write that
        // needs no order gets its own RPC, so that it does not block small ones. So does one that
        // has met an intent or has a guard, because it could not wait in the stream.
        let is_small = self.options.reserved_bytes() <= SMALL_BYTES;
        let may_wait = self.was_blocked() || self.options.guards.is_some();
        if is_ordered || (is_small && !may_wait) { self.to_request() } else { None }
    }

    fn decode_response(&self, answer: Answer) -> Option<WriteOutput> {
        let response = match (self.options.method, answer) {
            (Method::Put, Answer::Put(it)) => from_single_key!(it),
            (Method::CompareAndSet, Answer::CompareAndSet(it)) => from_single_key!(it),
            (Method::Delete, Answer::Delete(it)) => from_single_key!(it),
            (Method::Increment, Answer::Increment(it)) => from_single_key!(it, number),
            (Method::Expire, Answer::Expire(it)) => from_single_key!(it),
            (Method::Append, Answer::Append(it)) => return Some(WriteOutput::Append(it)),
            (_, Answer::Batch(it)) if it.results.len() == self.operations().len() => it,
            _ => return None,
        };
        Some(WriteOutput::Operations(response))
    }

    fn to_step(&self) -> Option<step_request::Call> {
        // Reads and ranges can have large responses, which would block the others.
        let program = self.program().filter(|_| self.options.reserved_bytes() <= SMALL_BYTES)?;
        if program.is_read_only() || !program.lock_set().ranges.is_empty() {
            return None;
        }
        self.to_commit_request().map(step_request::Call::Commit)
    }

    fn decode_step(response: step_response::Response) -> Option<WriteOutput> {
        let step_response::Response::Commit(response) = response else { return None };
        Some(WriteOutput::Commit(Box::new(response)))
    }

    async fn call(&self, channel: Channel, head: Request<()>) -> Result<WriteOutput, Status> {
        if let Some(request) = self.to_commit_request() {
            let mut client = TxnClient::new(channel).max_decoding_message_size(DECODE_BYTES_MAX);
            let response = client.commit(head.map(|()| request)).await?;
            return Ok(WriteOutput::Commit(Box::new(response.into_inner())));
        }
        let mut client = kv(channel);
        let Some(request) = self.to_request() else {
            let response = client.cancel(head.map(|()| self.to_cancel_request())).await?;
            return Ok(WriteOutput::Cancel(Box::new(response.into_inner())));
        };
        macro_rules! send {
            ($($method:ident: $function:ident($_request:ident) -> $_response:ident;)+) => {
                match request {
                    $(Operation::$method(it) => {
                        Answer::$method(client.$function(head.map(|()| it)).await?.into_inner())
                    })+
                    Operation::Get(_) | Operation::Step(_) => unreachable!("it is a plain write"),
                }
            };
        }
        let answer = quorate_proto::methods!(pipelined_writes => send);
        self.decode_response(answer).ok_or_else(|| Status::internal("unexpected response type"))
    }
}
