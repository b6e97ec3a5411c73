//! Requests of the Backup service, and a caller that neither routes nor retries.

use quorate_proto::limits::TIMEOUT_MAX;
use quorate_proto::method::MethodRequest;
use quorate_proto::v1::{
    CutKeyspacesRequest, DropKeyspaceRequest, ExportCrdtRequest, ExportCrdtResponse, HoldRequest,
    KeyspaceMode, KeyspaceStatus, KeyspaceVersion, ListKeyspacesRequest, ListMirrorsRequest,
    MapKeyspace, MirrorCheckpoint, Reason, RecordMirrorRequest, SetModeRequest,
};
use quorate_tests::raw::{failure, within};
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic_prost::ProstCodec;

pub struct Caller(pub Channel);

impl Caller {
    /// Returns the first response, or the reason of the failure.
    pub async fn call<R: MethodRequest<Response: Default>>(
        &self,
        request: R,
    ) -> Result<R::Response, Reason> {
        let path = format!("/quorate.v1.{}/{}", R::METHOD.service(), R::METHOD.name());
        let mut grpc = Grpc::new(self.0.clone());
        grpc.ready().await.expect("a connection");
        let (request, codec) = (within(TIMEOUT_MAX, request), ProstCodec::default());
        let response = grpc.unary(request, path.parse().expect("a path"), codec).await;
        response.map(tonic::Response::into_inner).map_err(|status| {
            println!("{path}: {}", status.message());
            failure(&status).reason()
        })
    }

    async fn status(&self, name: &str) -> KeyspaceStatus {
        let request = ListKeyspacesRequest { name: name.into(), ..Default::default() };
        self.call(request).await.expect("a listing").keyspaces.remove(0)
    }

    pub async fn keyspace(&self, name: &str) -> MapKeyspace {
        self.status(name).await.keyspace.expect("a definition")
    }

    pub async fn drop_keyspace(&self, name: &str) {
        let request = DropKeyspaceRequest { name: name.into(), ..Default::default() };
        self.call(request).await.expect("a drop");
    }

    pub async fn set_mode(&self, name: &str, to: KeyspaceMode) -> Result<KeyspaceVersion, Reason> {
        Ok(self.call(mode(&self.keyspace(name).await.version(), to)).await?.keyspaces.remove(0))
    }

    pub async fn mirrors(&self) -> Vec<MirrorCheckpoint> {
        self.call(ListMirrorsRequest::default()).await.expect("a listing").checkpoints
    }

    /// Exports the first shard of a keyspace.
    pub async fn export(&self, name: &str) -> Result<ExportCrdtResponse, Reason> {
        let shard = self.status(name).await.shards[0].id;
        self.call(ExportCrdtRequest { keyspace: name.into(), shard, ..Default::default() }).await
    }
}

fn owned(names: &[&str]) -> Vec<String> {
    names.iter().copied().map(String::from).collect()
}

pub fn hold(name: &str, keyspaces: &[&str]) -> HoldRequest {
    HoldRequest { name: name.into(), keyspaces: owned(keyspaces), ..Default::default() }
}

pub fn cut(keyspaces: &[&str]) -> CutKeyspacesRequest {
    CutKeyspacesRequest { keyspaces: owned(keyspaces), ..Default::default() }
}

pub fn mode(keyspace: &KeyspaceVersion, mode: KeyspaceMode) -> SetModeRequest {
    SetModeRequest { keyspaces: vec![keyspace.clone()], mode: mode.into(), ..Default::default() }
}

pub fn checkpoint(keyspace: &KeyspaceVersion, sequence: u64) -> RecordMirrorRequest {
    let keyspace = Some(keyspace.clone());
    let checkpoints = vec![MirrorCheckpoint { keyspace, sequence, ..Default::default() }];
    RecordMirrorRequest { checkpoints, ..Default::default() }
}
