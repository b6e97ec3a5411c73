//! Requests, and responses in a form that can be compared.

use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::range_request::SortTarget;
use quorate_proto::etcdserverpb::request_op::Request as Operation;
use quorate_proto::etcdserverpb::response_op::Response as Outcome;
use quorate_proto::etcdserverpb::{
    CompactionRequest, KeyValue, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, RangeResponse, ResponseHeader,
};
use tonic::Status;
use tonic::transport::Channel;

use crate::etcd::revision;

/// A revision that neither store reaches.
pub const FUTURE: i64 = 1 << 50;

#[derive(Clone, Debug)]
pub enum Request {
    Kv(Operation),
    Compact(i64),
    /// An id and a time to live.
    Grant(i64, i64),
    Revoke(i64),
    /// An id, and whether to list its keys.
    TimeToLive(i64, bool),
    KeepAlive(i64),
    Leases,
}

#[derive(Debug, PartialEq)]
pub enum Response {
    Kv(Outcome),
    /// The revision, and the other fields as text.
    Other(i64, String),
}

impl Request {
    pub async fn send(&self, node: &Channel) -> Result<Response, Status> {
        let (mut kv, mut leases) = (KvClient::new(node.clone()), LeaseClient::new(node.clone()));
        let (header, text) = match self.clone() {
            Request::Kv(operation) => return send(&mut kv, operation).await.map(Response::Kv),
            Request::Compact(revision) => {
                let request = CompactionRequest { revision, physical: true };
                (kv.compact(request).await?.into_inner().header, String::new())
            }
            Request::Grant(id, ttl) => {
                let it = leases.lease_grant(LeaseGrantRequest { id, ttl }).await?.into_inner();
                (it.header, format!("{} {}", it.id, it.ttl))
            }
            Request::Revoke(id) => {
                let it = leases.lease_revoke(LeaseRevokeRequest { id }).await?.into_inner();
                (it.header, String::new())
            }
            Request::TimeToLive(id, keys) => {
                let request = LeaseTimeToLiveRequest { id, keys };
                let mut it = leases.lease_time_to_live(request).await?.into_inner();
                it.keys.sort();
                let left = if (0..1_800).contains(&(it.granted_ttl - it.ttl)) {
                    it.ttl.min(1)
                } else {
                    it.ttl
                };
                (it.header, format!("{} {left} {} {:?}", it.id, it.granted_ttl, it.keys))
            }
            Request::KeepAlive(id) => {
                let requests = futures::stream::iter([LeaseKeepAliveRequest { id }]);
                let mut responses = leases.lease_keep_alive(requests).await?.into_inner();
                let it = responses.message().await?.expect("a response");
                (it.header, format!("{} {}", it.id, it.ttl))
            }
            Request::Leases => {
                let mut it = leases.lease_leases(LeaseLeasesRequest {}).await?.into_inner();
                it.leases.sort_by_key(|lease| lease.id);
                (it.header, format!("{:?}", it.leases))
            }
        };
        Ok(Response::Other(revision(header), text))
    }
}

async fn send(kv: &mut KvClient<Channel>, operation: Operation) -> Result<Outcome, Status> {
    Ok(match operation {
        Operation::RequestRange(it) => Outcome::ResponseRange(kv.range(it).await?.into_inner()),
        Operation::RequestPut(it) => Outcome::ResponsePut(kv.put(it).await?.into_inner()),
        Operation::RequestDeleteRange(it) => {
            Outcome::ResponseDeleteRange(kv.delete_range(it).await?.into_inner())
        }
        Operation::RequestTxn(it) => Outcome::ResponseTxn(kv.txn(it).await?.into_inner()),
    })
}

fn header(outcome: &mut Outcome) -> &mut Option<ResponseHeader> {
    match outcome {
        Outcome::ResponseRange(it) => &mut it.header,
        Outcome::ResponsePut(it) => &mut it.header,
        Outcome::ResponseDeleteRange(it) => &mut it.header,
        Outcome::ResponseTxn(it) => &mut it.header,
    }
}

impl Response {
    pub fn revision(&self) -> i64 {
        match self {
            Response::Kv(outcome) => revision(*header(&mut outcome.clone())),
            Response::Other(revision, _) => *revision,
        }
    }

    /// Removes what differs between any two clusters, and the order of keys that sort as equal.
    pub fn normalize(mut self, request: &Request) -> Response {
        if let (Response::Kv(outcome), Request::Kv(operation)) = (&mut self, request) {
            normalize(outcome, operation);
        }
        self
    }
}

fn normalize(outcome: &mut Outcome, operation: &Operation) {
    if let Some(header) = header(outcome) {
        *header = ResponseHeader { revision: header.revision, ..Default::default() };
    }
    match (outcome, operation) {
        (Outcome::ResponseRange(found), Operation::RequestRange(range)) => {
            remove_ties(found, range.sort_target());
        }
        (Outcome::ResponseTxn(done), Operation::RequestTxn(txn)) => {
            let branch = if done.succeeded { &txn.success } else { &txn.failure };
            let outcomes = done.responses.iter_mut().flat_map(|it| &mut it.response);
            let operations = branch.iter().flat_map(|it| &it.request);
            outcomes.zip(operations).for_each(|(outcome, it)| normalize(outcome, it));
        }
        _ => {}
    }
}

/// Keeps the sequence of sorted fields and, unless a limit cuts it, the set of keys.
fn remove_ties(found: &mut RangeResponse, target: SortTarget) {
    let field = |kv: &KeyValue| match target {
        SortTarget::Key => kv.clone(),
        SortTarget::Version => KeyValue { version: kv.version, ..Default::default() },
        SortTarget::Create => KeyValue { version: kv.create_revision, ..Default::default() },
        SortTarget::Mod => KeyValue { version: kv.mod_revision, ..Default::default() },
        SortTarget::Value => KeyValue { value: kv.value.clone(), ..Default::default() },
    };
    let fields = found.kvs.iter().map(field).collect();
    let mut all = std::mem::replace(&mut found.kvs, fields);
    all.sort_by(|a, b| a.key.cmp(&b.key));
    found.kvs.extend(all.into_iter().filter(|_| !found.more));
}
