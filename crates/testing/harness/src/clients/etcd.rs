//! A client of the etcd API that uses random nodes, retries as etcd's Go client does, and trusts
//! the outcome that the last attempt reports.

use std::error::Error;
use std::time::Duration;

use bytes::Bytes;
use quorate_checker::{Action, Content, Expect, Request, Response, Row, Step};
use quorate_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::request_op::Request as Operation;
use quorate_proto::etcdserverpb::response_op::Response as OperationResponse;
use quorate_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp,
    ResponseHeader, TxnRequest, TxnResponse,
};
use rand::seq::IndexedRandom;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::Completion;
use super::convert::Parsed;
use crate::values;

/// The pause between two attempts.
const BACKOFF: Duration = Duration::from_millis(25);

/// How the Go client classifies a method.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Policy {
    /// Range, and the methods of leases.
    Repeatable,
    /// Put, DeleteRange, Txn and Compact.
    NonRepeatable,
}

impl Policy {
    fn retries(self, status: &Status) -> bool {
        // tonic has several codes for a broken connection, which is UNAVAILABLE in Go.
        match if status.source().is_some() { Code::Unavailable } else { status.code() } {
            Code::DeadlineExceeded | Code::Cancelled => true,
            Code::Unavailable => self == Policy::Repeatable,
            _ => matches!(
                status.message(),
                "etcdserver: invalid auth token" | "etcdserver: user name is empty"
            ),
        }
    }
}

/// The client of one process.
#[derive(Clone)]
pub(crate) struct Etcd {
    nodes: Vec<Channel>,
    timeout: Duration,
}

impl Etcd {
    /// Creates a client from one channel per node.
    pub(crate) fn new(nodes: Vec<Channel>, timeout: Duration) -> Etcd {
        Etcd { nodes, timeout }
    }

    pub(crate) fn any_node(&self) -> Channel {
        self.nodes.choose(&mut rand::rng()).expect("there are nodes").clone()
    }

    /// Makes a unary call. It outlasts the timeout that a node sees, like a Go call that has no
    /// deadline, so that there is time to repeat an attempt that the node has given up.
    pub(crate) async fn call<R: Clone, T, F>(
        &self,
        policy: Policy,
        message: R,
        send: impl Fn(Channel, tonic::Request<R>) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let until = Instant::now() + self.timeout;
        loop {
            let mut request = tonic::Request::new(message.clone());
            request.set_timeout(self.timeout);
            match send(self.any_node(), request).await {
                Err(status) if policy.retries(&status) && Instant::now() < until => {}
                result => return result.map(tonic::Response::into_inner),
            }
            sleep(BACKOFF).await;
        }
    }

    pub(crate) async fn range(&self, range: RangeRequest) -> Result<RangeResponse, Status> {
        let send = |node, it| async move { KvClient::new(node).range(it).await };
        self.call(Policy::Repeatable, range, send).await
    }

    pub(crate) async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Status> {
        let send = |node, it| async move { KvClient::new(node).txn(it).await };
        self.call(Policy::NonRepeatable, txn, send).await
    }

    /// Executes a request of the register workload.
    pub(crate) async fn execute(&self, request: &Request) -> Completion {
        match self.attempt(&request.steps[0]).await {
            Ok(response) => response.map_or_else(Completion::Malformed, Completion::Ok),
            Err(status) if request.writes() && may_have_applied(&status) => {
                Completion::Info(status.message().to_owned(), None)
            }
            Err(status) => Completion::Fail(status.message().to_owned()),
        }
    }

    async fn attempt(&self, step: &Step) -> Result<Parsed<Response>, Status> {
        let (header, response) = match (step.expect, operation(step, 0)) {
            (None, Operation::RequestRange(it)) => {
                let found = self.range(it).await?;
                (found.header, OperationResponse::ResponseRange(found))
            }
            (None, Operation::RequestPut(it)) => {
                let send = |node, it| async move { KvClient::new(node).put(it).await };
                let put = self.call(Policy::NonRepeatable, it, send).await?;
                (put.header, OperationResponse::ResponsePut(put))
            }
            (None, Operation::RequestDeleteRange(it)) => {
                let send = |node, it| async move { KvClient::new(node).delete_range(it).await };
                let deleted = self.call(Policy::NonRepeatable, it, send).await?;
                (deleted.header, OperationResponse::ResponseDeleteRange(deleted))
            }
            (expect, success) => {
                let txn = TxnRequest {
                    compare: expect.into_iter().map(|it| compare(&step.key, it)).collect(),
                    success: vec![RequestOp { request: Some(success) }],
                    failure: vec![RequestOp { request: Some(operation(&Step::get(&step.key), 0)) }],
                };
                let mut done = self.txn(txn).await?;
                let Some(response) = done.responses.pop().and_then(|it| it.response) else {
                    return Ok(Err("a transaction has no response".to_owned()));
                };
                (done.header, response)
            }
        };
        Ok(convert(step, revision(header), &response))
    }
}

fn convert(step: &Step, revision: u64, response: &OperationResponse) -> Parsed<Response> {
    let only = |row| Response::new(None, vec![row]);
    Ok(match response {
        OperationResponse::ResponseRange(found) if step.action == Action::Get => {
            only(row(&step.key, found)?)
        }
        OperationResponse::ResponseRange(found) => only(row(&step.key, found)?).refused(),
        OperationResponse::ResponsePut(_) => only(Row::at(&step.key, revision)),
        OperationResponse::ResponseDeleteRange(it) if it.deleted == 0 => {
            only(Row::absent(&step.key))
        }
        OperationResponse::ResponseDeleteRange(_) => {
            only(Row { value: Content::Absent, ..Row::at(&step.key, revision) })
        }
        OperationResponse::ResponseTxn(_) => return Err("no transaction was nested".to_owned()),
    })
}

fn row(key: &str, found: &RangeResponse) -> Parsed<Row> {
    let Some(kv) = found.kvs.first() else { return Ok(Row::absent(key)) };
    Ok(Row { value: values::content(&kv.value)?, ..Row::at(key, kv.mod_revision.cast_unsigned()) })
}

fn compare(key: &str, expect: Expect) -> Compare {
    let (target, operand) = match expect {
        Expect::Absent => (CompareTarget::Create, TargetUnion::CreateRevision(0)),
        Expect::Revision(at) => (CompareTarget::Mod, TargetUnion::ModRevision(at.cast_signed())),
        Expect::Value(value) => {
            (CompareTarget::Value, TargetUnion::Value(values::of_number(key, value).into()))
        }
    };
    let (key, target) = (Bytes::from(key.to_owned()), target.into());
    Compare { key, target, target_union: Some(operand), ..Compare::default() }
}

/// Converts a step, without its condition. A put gets the lease.
pub(crate) fn operation(step: &Step, lease: i64) -> Operation {
    let key = Bytes::from(step.key.clone());
    match step.action {
        Action::Get => Operation::RequestRange(RangeRequest { key, ..RangeRequest::default() }),
        Action::Put(value) => {
            let value = values::of_number(&step.key, value).into();
            Operation::RequestPut(PutRequest { key, value, lease, ..PutRequest::default() })
        }
        Action::Delete => {
            Operation::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() })
        }
        Action::Add(_) | Action::Append(_) => unreachable!("etcd has no such operation"),
    }
}

pub(crate) fn revision(header: Option<ResponseHeader>) -> u64 {
    header.unwrap_or_default().revision.cast_unsigned()
}

/// Whether a failed write may take effect, according to docs/etcd.md.
pub(crate) fn may_have_applied(status: &Status) -> bool {
    let is_from_node = status.message().starts_with("etcdserver: ");
    !is_from_node || status.code() == Code::Unknown
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn calls_are_repeated_as_in_go() {
        // The channel is never used.
        let nodes = vec![Channel::from_static("http://127.0.0.1:0").connect_lazy()];
        let etcd = Etcd::new(nodes, Duration::from_secs(60));
        for (status, of_write, of_read) in [
            (Status::deadline_exceeded(""), true, true),
            (Status::cancelled(""), true, true),
            (Status::unauthenticated("etcdserver: invalid auth token"), true, true),
            (Status::unavailable(""), false, true),
            (Status::from_error(std::io::Error::other("reset").into()), false, true),
            (Status::unknown("etcdserver: request timed out"), false, false),
            (Status::resource_exhausted(""), false, false),
        ] {
            for (policy, repeats) in
                [(Policy::NonRepeatable, of_write), (Policy::Repeatable, of_read)]
            {
                let first = Cell::new(Some(status.clone()));
                let send = |_, _| ready(first.take().map_or(Ok(tonic::Response::new(())), Err));
                assert_eq!(etcd.call(policy, (), send).await.is_ok(), repeats, "{status:?}");
            }
        }
    }
}
