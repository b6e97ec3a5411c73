//! A server that responds to etcd's requests without doing any work. It shows the cost of gRPC
//! alone.

use std::net::SocketAddr;

use bytes::Bytes;
use quorate_proto::etcdserverpb::kv_server::{Kv, KvServer};
use quorate_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, KeyValue,
    PutRequest, PutResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use tokio::io::AsyncReadExt as _;
use tonic::transport::Server;
use tonic::{Request, Response, Status, async_trait};

use super::error::KvbenchError;

#[derive(Debug)]
struct Noop {
    value: Bytes,
}

#[async_trait]
impl Kv for Noop {
    async fn range(&self, of: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let (key, value) = (of.into_inner().key, self.value.clone());
        let kvs = vec![KeyValue { key, mod_revision: 1, value, ..KeyValue::default() }];
        Ok(Response::new(RangeResponse { kvs, ..RangeResponse::default() }))
    }

    async fn put(&self, _: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        Ok(Response::new(PutResponse::default()))
    }

    async fn delete_range(
        &self,
        _: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        Ok(Response::new(DeleteRangeResponse::default()))
    }

    async fn txn(&self, _: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        Ok(Response::new(TxnResponse::default()))
    }

    async fn compact(
        &self,
        _: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        Ok(Response::new(CompactionResponse::default()))
    }
}

/// Serves values of `value_size` bytes until standard input is closed.
///
/// # Errors
/// The address cannot be bound.
pub(super) async fn serve(listen: SocketAddr, value_size: usize) -> Result<(), KvbenchError> {
    let noop = Noop { value: Bytes::from(vec![b'.'; value_size]) };
    let ended = async {
        // The parent never writes, so this returns when it exits.
        let _ = tokio::io::stdin().read_u8().await;
    };
    let server = Server::builder().add_service(KvServer::new(noop));
    let served = server.serve_with_shutdown(listen, ended).await.map_err(std::io::Error::other);
    served.map_err(KvbenchError::io(format!("cannot serve at {listen}")))
}
