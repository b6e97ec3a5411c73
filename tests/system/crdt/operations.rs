//! Operations as values, which a test can execute or explain at one node, without retries.

use std::time::Duration;

use quorate_proto::v1::crdt_change::Action;
use quorate_proto::v1::crdt_client::CrdtClient;
pub use quorate_proto::v1::explain_request::Operation;
use quorate_proto::v1::threshold::Predicate;
use quorate_proto::v1::*;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::{failure, within};
use quorate_tests::{Cluster, until_async};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

pub const TWO: Option<Copies> = Some(Copies { count: 2, rule: 0 });
pub const ALL: Option<Copies> = Some(Copies { count: 0, rule: CopiesRule::All as i32 });
pub const SETTLED: Option<Copies> = Some(Copies { count: 0, rule: CopiesRule::Settled as i32 });

/// A keyspace with one shard, named after its type.
pub fn keyspace(crdt_type: CrdtType) -> CreateKeyspaceRequest {
    let (name, crdt_type) = (crdt_type.name().into(), crdt_type.into());
    CreateKeyspaceRequest { name, crdt_type, shards: 1, ..Default::default() }
}

pub async fn create_all(cluster: &Cluster, types: &[CrdtType]) {
    for crdt_type in types {
        cluster.client().create_keyspace(keyspace(*crdt_type)).await.expect("a keyspace");
    }
}

pub fn change(key: &str, member: &str, action: Action) -> UpdateRequest {
    let (key, member) = (key.to_owned().into(), member.to_owned().into());
    let changes = vec![CrdtChange { member, action: Some(action), ..Default::default() }];
    UpdateRequest { key, changes, ..Default::default() }
}

pub fn incr(key: &str, amount: i64, copies: Option<Copies>) -> UpdateRequest {
    UpdateRequest { copies, ..change(key, "", Action::Increment(amount)) }
}

pub fn get(key: &'static str) -> ReadRequest {
    ReadRequest { key: key.into(), ..Default::default() }
}

pub fn exact(key: &'static str) -> ReadRequest {
    ReadRequest { exact: true, ..get(key) }
}

pub fn threshold(key: &'static str, predicate: Predicate) -> AwaitThresholdRequest {
    let threshold = Some(Threshold { predicate: Some(predicate) });
    AwaitThresholdRequest { key: key.into(), threshold, ..Default::default() }
}

pub fn seal(key: &'static str) -> Operation {
    Operation::Seal(SealRequest { key: key.into(), ..Default::default() })
}

pub fn erase(key: &'static str) -> Operation {
    Operation::Erase(EraseRequest { key: key.into(), ..Default::default() })
}

pub fn reason<T>(result: Result<T, Failure>) -> Option<Reason> {
    result.err().map(|failure| failure.reason())
}

/// A keyspace as seen through one connection.
#[derive(Clone)]
pub struct Caller {
    pub channel: Channel,
    pub keyspace: &'static str,
    pub token: Option<String>,
    pub timeout: Duration,
}

pub fn at(cluster: &Cluster, node: u64, keyspace: &'static str) -> Caller {
    Caller { channel: cluster.channel(node), keyspace, token: None, timeout: TIMEOUT }
}

macro_rules! methods {
    ($($function:ident($request:ident) -> $response:ident;)+) => {$(
        pub async fn $function(&self, request: $request) -> Result<$response, Failure> {
            let request = self.request($request { keyspace: self.keyspace.into(), ..request });
            outcome(CrdtClient::new(self.channel.clone()).$function(request).await)
        }
    )+};
}

pub fn outcome<T>(response: Result<Response<T>, Status>) -> Result<T, Failure> {
    response.map(Response::into_inner).map_err(|status| failure(&status))
}

impl Caller {
    methods! {
        update(UpdateRequest) -> UpdateResponse;
        read(ReadRequest) -> ReadResponse;
        list_keys(ListKeysRequest) -> ListKeysResponse;
        await_threshold(AwaitThresholdRequest) -> AwaitThresholdResponse;
        seal(SealRequest) -> SealResponse;
        erase(EraseRequest) -> EraseResponse;
        explain(ExplainRequest) -> ExplainResponse;
        reclaim_rights(ReclaimRightsRequest) -> ReclaimRightsResponse;
    }

    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = within(self.timeout, message);
        if let Some(token) = &self.token {
            let value = format!("Bearer {token}").parse().expect("a header");
            request.metadata_mut().insert("authorization", value);
        }
        request
    }

    /// For requests that are expected to run into their deadline.
    pub fn impatient(&self) -> Self {
        Self { timeout: Duration::from_secs(3), ..self.clone() }
    }

    pub fn on(&self, keyspace: &'static str) -> Self {
        Self { keyspace, ..self.clone() }
    }

    pub async fn execute(&self, operation: Operation) -> Result<(), Failure> {
        match operation {
            Operation::Update(request) => self.update(request).await.map(drop),
            Operation::Read(request) => self.read(request).await.map(drop),
            Operation::ListKeys(request) => self.list_keys(request).await.map(drop),
            Operation::AwaitThreshold(request) => self.await_threshold(request).await.map(drop),
            Operation::Seal(request) => self.seal(request).await.map(drop),
            Operation::Erase(request) => self.erase(request).await.map(drop),
        }
    }

    pub async fn predict(&self, operation: Operation) -> Result<ExplainResponse, Failure> {
        self.explain(ExplainRequest { operation: Some(operation), ..Default::default() }).await
    }

    pub async fn count(&self, read: ReadRequest) -> i64 {
        let value = self.read(read).await.expect("a read").value;
        value.and_then(|value| value.counter?.value).unwrap_or(0)
    }

    /// Waits until the node has noticed that exactly these writers are cut off.
    pub async fn wait_unreachable(&self, nodes: &[u64]) {
        until_async("the links are noticed", TIMEOUT, || async {
            let plan = self.predict(Operation::ListKeys(Default::default())).await.ok()?;
            (plan.unreachable == nodes).then_some(())
        })
        .await;
    }
}
