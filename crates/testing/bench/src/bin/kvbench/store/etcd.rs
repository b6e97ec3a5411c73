//! An etcd client made of generated gRPC stubs.

use bytes::Bytes;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::{
    CompactionRequest, Compare, DefragmentRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    compare, request_op,
};
use tonic::transport::Channel;

use super::{
    Freshness, Headers, OperationError, ReadResult, RoundRobin, StoreClient, absent,
    revision_mismatch,
};

/// A bare etcd client.
#[derive(Clone, Debug)]
pub(crate) struct Etcd {
    keys: RoundRobin<KvClient<Channel>>,
    maintenance: RoundRobin<MaintenanceClient<Channel>>,
    headers: Headers,
    /// The revision of this client's last compaction.
    compacted: i64,
}

impl Etcd {
    /// `channels` must not be empty.
    pub(crate) fn new(channels: Vec<Channel>, headers: Headers) -> Etcd {
        let maintenance = channels.iter().cloned().map(MaintenanceClient::new).collect();
        let client = |channel| KvClient::new(channel).max_decoding_message_size(usize::MAX);
        let keys = RoundRobin::new(channels.into_iter().map(client).collect());
        Etcd { keys, maintenance: RoundRobin::new(maintenance), headers, compacted: 0 }
    }

    /// Reads a range from one node in pages at one revision, and returns the number of keys.
    pub(crate) async fn list(&mut self, mut page: RangeRequest) -> Result<u64, OperationError> {
        let (mut node, mut keys) = (self.keys.next().clone(), 0);
        loop {
            let response = node.range(self.headers.request(page.clone())).await?.into_inner();
            keys += response.kvs.len() as u64;
            let Some(last) = response.kvs.last().filter(|_| response.more) else { return Ok(keys) };
            page.key = [&last.key[..], &[0]].concat().into();
            if page.revision == 0 {
                page.revision = response.header.unwrap_or_default().revision;
            }
        }
    }

    /// Compacts to the latest revision, and waits for that.
    pub(crate) async fn compact(&mut self) -> Result<(), OperationError> {
        let any = RangeRequest { key: Bytes::from_static(b"none"), ..RangeRequest::default() };
        let response =
            self.keys.next().range(any).await.map_err(OperationError::from)?.into_inner();
        let revision = response.header.unwrap_or_default().revision;
        // Repeating a compaction is an error.
        if revision > self.compacted {
            self.keys.next().compact(CompactionRequest { revision, physical: true }).await?;
            self.compacted = revision;
        }
        Ok(())
    }

    /// Makes each node return its free pages to the file system.
    pub(crate) async fn defragment(&mut self) -> Result<(), OperationError> {
        for node in self.maintenance.all() {
            node.defragment(DefragmentRequest {}).await.map_err(OperationError::from)?;
        }
        Ok(())
    }
}

impl StoreClient for Etcd {
    fn begin_at(&mut self, client: usize) {
        self.keys.begin_at(client);
    }

    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), OperationError> {
        let response = self
            .keys
            .next()
            .put(self.headers.request(PutRequest { key, value, ..PutRequest::default() }))
            .await;
        response.map(drop).map_err(OperationError::from)
    }

    async fn put_all(&mut self, bundle: Vec<(Bytes, Bytes)>) -> Result<(), OperationError> {
        let put = |(key, value)| {
            Some(request_op::Request::RequestPut(PutRequest {
                key,
                value,
                ..PutRequest::default()
            }))
        };
        let success = bundle.into_iter().map(|pair| RequestOp { request: put(pair) }).collect();
        let response = self
            .keys
            .next()
            .txn(self.headers.request(TxnRequest { success, ..TxnRequest::default() }))
            .await;
        response.map(drop).map_err(OperationError::from)
    }

    async fn transact(&mut self, puts: [(Bytes, Bytes); 2]) -> Result<(), OperationError> {
        self.put_all(Vec::from(puts)).await
    }

    async fn get(
        &mut self,
        key: Bytes,
        freshness: Freshness,
    ) -> Result<ReadResult, OperationError> {
        let serializable = freshness == Freshness::Stale;
        let request = RangeRequest { key: key.clone(), serializable, ..RangeRequest::default() };
        let response = self.keys.next().range(self.headers.request(request)).await;
        let response = response.map_err(OperationError::from)?.into_inner();
        let found = response.kvs.into_iter().next().ok_or_else(|| absent(&key))?;
        Ok(ReadResult { value: found.value, revision: found.mod_revision.cast_unsigned() })
    }

    async fn swap(
        &mut self,
        key: Bytes,
        revision: u64,
        value: Bytes,
    ) -> Result<u64, OperationError> {
        // As Kubernetes does, ask for the current value in case of a conflict.
        let get = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        let failure = vec![RequestOp { request: Some(request_op::Request::RequestRange(get)) }];
        let is_at = compare::TargetUnion::ModRevision(revision.cast_signed());
        let target = compare::CompareTarget::Mod as i32;
        let compare = vec![Compare {
            target,
            key: key.clone(),
            target_union: Some(is_at),
            ..Compare::default()
        }];
        let put = request_op::Request::RequestPut(PutRequest {
            key: key.clone(),
            value,
            ..PutRequest::default()
        });
        let request =
            TxnRequest { compare, success: vec![RequestOp { request: Some(put) }], failure };
        let response = self.keys.next().txn(self.headers.request(request)).await;
        let response = response.map_err(OperationError::from)?.into_inner();
        let revision = response.header.unwrap_or_default().revision.cast_unsigned();
        if response.succeeded { Ok(revision) } else { Err(revision_mismatch(&key)) }
    }

    async fn scan(&mut self, from: Bytes, rows: u64) -> Result<u64, OperationError> {
        // A range end of `\0` means no upper bound.
        let (range_end, limit) = (Bytes::from_static(b"\0"), rows.cast_signed());
        let request = RangeRequest { key: from, range_end, limit, ..RangeRequest::default() };
        let response = self.keys.next().range(self.headers.request(request)).await;
        let response = response.map_err(OperationError::from)?;
        Ok(response.into_inner().kvs.len() as u64)
    }
}
