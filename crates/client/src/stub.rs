//! Constructors for the gRPC stubs of the data services.

use quorate_proto::limits::DECODE_BYTES_MAX;
use quorate_proto::v1::backup_client::BackupClient;
use quorate_proto::v1::crdt_client::CrdtClient;
use quorate_proto::v1::history_client::HistoryClient;
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::leases_client::LeasesClient;
use quorate_proto::v1::locks_client::LocksClient;
use quorate_proto::v1::txn_client::TxnClient;
use tonic::body::Body;
use tonic::client::GrpcService;

use crate::channel::Channel;

/// Creates a `Kv` stub with this crate's limits.
pub(crate) fn kv<C>(channel: C) -> KvClient<C>
where
    C: GrpcService<Body, ResponseBody = Body, Error = tonic::transport::Error>,
{
    // Request sizes are checked before sending. If tonic rejected a request while encoding it, the
    // broken stream would look like a lost response.
    KvClient::new(channel).max_decoding_message_size(DECODE_BYTES_MAX)
}

/// Creates a `Txn` stub with this crate's limits.
pub(crate) fn txn(channel: Channel) -> TxnClient<Channel> {
    TxnClient::new(channel).max_decoding_message_size(DECODE_BYTES_MAX)
}

/// Creates a `Crdt` stub with this crate's limits.
pub(crate) fn crdt(channel: Channel) -> CrdtClient<Channel> {
    CrdtClient::new(channel).max_decoding_message_size(DECODE_BYTES_MAX)
}

/// Creates a `History` stub with this crate's limits.
pub(crate) fn history(channel: Channel) -> HistoryClient<Channel> {
    HistoryClient::new(channel).max_decoding_message_size(DECODE_BYTES_MAX)
}

/// Creates a `Leases` stub with this crate's limits.
pub(crate) fn leases(channel: Channel) -> LeasesClient<Channel> {
    LeasesClient::new(channel).max_decoding_message_size(DECODE_BYTES_MAX)
}

/// Creates a `Locks` stub with this crate's limits.
pub(crate) fn locks(channel: Channel) -> LocksClient<Channel> {
    LocksClient::new(channel).max_decoding_message_size(DECODE_BYTES_MAX)
}

/// Creates a `Backup` stub with this crate's limits.
pub(crate) fn backup(channel: Channel) -> BackupClient<Channel> {
    BackupClient::new(channel).max_decoding_message_size(DECODE_BYTES_MAX)
}
