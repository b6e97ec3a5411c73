//! A client of the etcd API that uses random nodes, never retries, and trusts reported outcomes.

use std::time::Duration;

use bytes::Bytes;
use quorate_checker::{Action, Content, Expect, Request, Response, Row, Step};
use quorate_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::request_op::Request as Operation;
use quorate_proto::etcdserverpb::response_op::Response as OperationResponse;
use quorate_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp,
    ResponseHeader, TxnRequest,
};
use rand::seq::IndexedRandom;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::Completion;
use super::convert::Parsed;
use crate::values;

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

    pub(crate) fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.any_node())
    }

    pub(crate) fn with_timeout<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request.set_timeout(self.timeout);
        request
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
        let mut node = self.kv();
        let (header, response) = match (step.expect, operation(step, 0)) {
            (None, Operation::RequestRange(it)) => {
                let found = node.range(self.with_timeout(it)).await?.into_inner();
                (found.header, OperationResponse::ResponseRange(found))
            }
            (None, Operation::RequestPut(it)) => {
                let put = node.put(self.with_timeout(it)).await?.into_inner();
                (put.header, OperationResponse::ResponsePut(put))
            }
            (None, Operation::RequestDeleteRange(it)) => {
                let deleted = node.delete_range(self.with_timeout(it)).await?.into_inner();
                (deleted.header, OperationResponse::ResponseDeleteRange(deleted))
            }
            (expect, success) => {
                let txn = TxnRequest {
                    compare: expect.into_iter().map(|it| compare(&step.key, it)).collect(),
                    success: vec![RequestOp { request: Some(success) }],
                    failure: vec![RequestOp { request: Some(operation(&Step::get(&step.key), 0)) }],
                };
                let mut done = node.txn(self.with_timeout(txn)).await?.into_inner();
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
    !is_from_node || matches!(status.code(), Code::Unknown | Code::DeadlineExceeded)
}
