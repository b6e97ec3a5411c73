//! A request for every row of the method table. The match is exhaustive, so a new method does not
//! compile until it says what it does to a keyspace.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_proto::etcdserverpb as etcd;
use quorate_proto::method::Method;
use quorate_proto::v1::{self, KeyspaceVersion};

pub const PLAIN: &str = "plain";
pub const QUEUE: &str = "queue";
pub const LWW: &str = "lww";
pub const BOUNDED: &str = "bounded";
pub const ETCD: &str = "etcd";

/// What a request does to its keyspace, which decides the guards that apply to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Adds,
    Removes,
    Reads,
    Renews,
    Imports,
    /// It neither reads nor changes the content. Its request need not succeed.
    Other,
}

/// The variable parts of the requests.
#[derive(Clone, Default)]
pub struct Input {
    pub key: Bytes,
    pub value: Bytes,
    /// How long to wait for other clients, in the methods that can.
    pub wait: Option<Duration>,
    /// A lease in [`PLAIN`].
    pub lease: u64,
    pub plain: KeyspaceVersion,
    pub lww_shard: u64,
}

#[derive(Clone, PartialEq)]
pub struct Probe {
    pub method: Method,
    pub effect: Effect,
    pub message: Vec<u8>,
}

/// A message with defaults for its other fields.
macro_rules! new {
    ($module:ident::$name:ident { $($field:ident $(: $value:expr)?),* }) => {
        $module::$name { $($field $(: $value)?,)* ..Default::default() }
    };
}

/// Expands to a match whose arms list one or more requests.
macro_rules! table {
    ($method:ident; $($($name:ident)|+ => $($effect:ident $request:expr),+;)+) => {
        match $method {
            $($(Method::$name)|+ => vec![$(Probe {
                method: $method,
                effect: Effect::$effect,
                message: $request.encode_to_vec(),
            }),+],)+
        }
    };
}

/// The requests of all methods, in table order.
pub fn all(input: &Input) -> Vec<Probe> {
    Method::ALL.iter().flat_map(|method| of(*method, input)).collect()
}

#[allow(clippy::too_many_lines, clippy::needless_update, reason = "a table")]
pub fn of(method: Method, input: &Input) -> Vec<Probe> {
    use etcd::request_op::Request::{RequestDeleteRange, RequestPut, RequestRange};
    use v1::batch_operation::Action;
    use v1::pipeline_operation::Operation;

    let Input { key, value, wait, lease, plain, lww_shard } = input.clone();
    let (keyspace, keyspaces) = (PLAIN.to_owned(), vec![PLAIN.to_owned()]);
    let lock = Bytes::from([b"lock/", &key[..]].concat());
    let (no_wait, wait) = (wait.is_none(), wait.and_then(|it| it.try_into().ok()));
    let ttl = Duration::from_secs(3_600).try_into().ok();
    let expect = Some(v1::Condition { expect: Some(v1::condition::Expect::Absent(true)) });

    let get = new!(v1::GetRequest { keyspace: PLAIN.into(), key: key.clone() });
    let put =
        new!(v1::PutRequest { keyspace: PLAIN.into(), key: key.clone(), value: value.clone() });
    let frame = |it| {
        let operations = vec![new!(v1::PipelineOperation { id: 1, operation: Some(it) })];
        new!(v1::PipelineRequest { operations })
    };
    let store = Action::Put(v1::PutAction { value: value.clone() });
    let (remove, read) = (Action::Delete(v1::DeleteAction {}), Action::Get(new!(v1::GetAction {})));
    let step = |it| new!(v1::BatchOperation { key: input.key.clone(), action: Some(it) });
    let batch = |it| new!(v1::BatchRequest { keyspace: PLAIN.into(), operations: vec![step(it)] });
    let commit = |it| {
        let then = vec![v1::TxnOperation { kind: Some(v1::txn_operation::Kind::Key(step(it))) }];
        let program = Some(new!(v1::Program { then }));
        new!(v1::CommitRequest { keyspace: PLAIN.into(), program })
    };
    let update = |it| {
        let changes = vec![new!(v1::CrdtChange { action: Some(it) })];
        new!(v1::UpdateRequest { keyspace: LWW.into(), key: input.key.clone(), changes })
    };
    let predicate = Some(v1::threshold::Predicate::IncrementsAtLeast(1));
    let threshold = Some(v1::Threshold { predicate });
    let seal = new!(v1::SealRequest { keyspace: LWW.into(), key: key.clone() });
    let rows = vec![new!(v1::ImportRow { key: key.clone(), value: value.clone() })];
    let outdated = KeyspaceVersion { mode_epoch: u64::MAX, ..plain.clone() };
    let role = "absent".to_owned();

    let range = new!(etcd::RangeRequest { key: key.clone() });
    let etcd_put = new!(etcd::PutRequest { key: key.clone(), value: value.clone() });
    let delete_range = new!(etcd::DeleteRangeRequest { key: key.clone() });
    let create = new!(etcd::WatchCreateRequest { key: key.clone() });
    let request_union = Some(etcd::watch_request::RequestUnion::CreateRequest(create));
    // The lease 1 does not exist, and 0 asks for a new one.
    let lease_of_lock = i64::from(wait.is_none());
    let leader = Some(new!(etcd::LeaderKey { key: key.clone(), rev: 1 }));

    table! { method;
        Get => Reads get;
        Put => Adds put;
        Delete => Removes new!(v1::DeleteRequest { keyspace, key });
        CompareAndSet => Adds new!(v1::CompareAndSetRequest { keyspace, key, value, expect });
        Increment => Adds new!(v1::IncrementRequest { keyspace, key, delta: 1 });
        // It is allowed wherever a delete is, because it stores no value.
        Expire => Removes new!(v1::ExpireRequest { keyspace, key, ttl });
        Batch => Adds batch(store), Removes batch(remove), Reads batch(read);
        Commit => Adds commit(store), Removes commit(remove), Reads commit(read);
        Append => Adds new!(v1::AppendRequest { keyspace: QUEUE.into(), value });
        MultiGet => Reads new!(v1::MultiGetRequest { keyspace, keys: vec![key] });
        Scan => Reads new!(v1::ScanRequest { keyspace });
        Pipeline => Adds frame(Operation::Put(put)), Reads frame(Operation::Get(get));
        Cancel => Other new!(v1::CancelRequest { keyspace, key });
        OpenSession => Other new!(v1::OpenSessionRequest { keyspace });

        Update => Adds update(v1::crdt_change::Action::Put(value)),
            Removes update(v1::crdt_change::Action::Remove(true));
        Seal => Adds seal;
        Erase => Removes new!(v1::EraseRequest { keyspace: LWW.into(), key });
        Read => Reads new!(v1::ReadRequest { keyspace: LWW.into(), key, exact: true });
        ListKeys => Reads new!(v1::ListKeysRequest { keyspace: LWW.into(), exact: true });
        AwaitThreshold => Reads
            new!(v1::AwaitThresholdRequest { keyspace: BOUNDED.into(), key, threshold, no_wait });
        ReclaimRights => Adds new!(v1::ReclaimRightsRequest { keyspace: BOUNDED.into(), key });
        Explain => Other new!(v1::ExplainRequest {
            keyspace: LWW.into(),
            operation: Some(v1::explain_request::Operation::Seal(seal))
        });

        Cut => Reads new!(v1::CutRequest { keyspace });
        Watch => Reads new!(v1::WatchRequest { keyspace, key });
        GrantLease => Adds new!(v1::GrantLeaseRequest { keyspace, ttl });
        KeepAlive => Renews new!(v1::KeepAliveRequest { keyspace, ids: vec![lease] });
        RevokeLease => Removes new!(v1::RevokeLeaseRequest { keyspace, id: 1 });
        GetLease => Reads new!(v1::GetLeaseRequest { keyspace, id: lease, keys: true });
        ListLeases => Reads new!(v1::ListLeasesRequest { keyspace });
        AcquireLock => Adds
            new!(v1::AcquireLockRequest { keyspace, key: lock, lease_id: lease, value, wait });
        ReleaseLock => Removes new!(v1::ReleaseLockRequest { keyspace, key: lock, fence: 1 });
        ObserveLock => Reads new!(v1::ObserveLockRequest { keyspace, key, wait });

        CutKeyspaces => Reads new!(v1::CutKeyspacesRequest { keyspaces });
        ExportLeases => Reads new!(v1::ExportLeasesRequest { keyspace });
        ExportCrdt => Reads new!(v1::ExportCrdtRequest { keyspace: LWW.into(), shard: lww_shard });
        Import => Imports new!(v1::ImportRequest { keyspace: Some(plain), round: 1, rows });
        Hold => Other new!(v1::HoldRequest { keyspaces, name: "probe".into() });
        SetMode => Other new!(v1::SetModeRequest { keyspaces: vec![outdated] });
        RecordMirror => Other new!(v1::RecordMirrorRequest {
            checkpoints: vec![new!(v1::MirrorCheckpoint { keyspace: Some(outdated) })]
        });

        TransferLeader => Other new!(v1::TransferLeaderRequest { shard: 1, to_node_id: 1 });
        VerifyShard => Other new!(v1::VerifyShardRequest { shard: 1 });
        GetAuditAnchor => Other new!(v1::GetAuditAnchorRequest { node_id: 1 });
        ChangeGrant => Other
            new!(v1::ChangeGrantRequest { role, grants: vec![v1::Grant::of(v1::Right::Read)] });
        ChangeAuth => Other new!(v1::ChangeAuthRequest {
            change: Some(v1::change_auth_request::Change::RemoveRole(role))
        });
        GetOverview | GetActivity | ListEvents | GetDiagnostics => Other ();
        GetInfo | GetMap | GetStatus | Login | ChangePassword | WhoAmI | GetAuth | ImportAuth
            | ExportAuth | ListKeyspaces | CreateKeyspace | AlterKeyspace | DropKeyspace
            | ListTransactions | AcceptTime | ListMirrors | ListMoves | AddNode | Decommission
            | RemoveNode | ReplaceNode | LabelNode | SetReplicas | SetZones | SetBalance
            | SplitShard | MergeShards | CancelMove | Resize | RecoverShards
            | SetSetting | MaintainNode | EtcdAuthenticate => Other ();

        EtcdRange | EtcdRangeStream => Reads range;
        EtcdPut => Adds etcd_put;
        EtcdDeleteRange => Removes delete_range;
        EtcdTxn => Adds etcd::TxnRequest::from(RequestPut(etcd_put)),
            Removes etcd::TxnRequest::from(RequestDeleteRange(delete_range)),
            Reads etcd::TxnRequest::from(RequestRange(range));
        EtcdCompact => Removes new!(etcd::CompactionRequest { revision: 1 });
        EtcdWatch => Reads etcd::WatchRequest { request_union };
        EtcdLeaseGrant => Adds new!(etcd::LeaseGrantRequest { ttl: 3_600 });
        EtcdLeaseRevoke => Removes etcd::LeaseRevokeRequest { id: 1 };
        EtcdLeaseKeepAlive => Renews etcd::LeaseKeepAliveRequest { id: 1 };
        EtcdLeaseTimeToLive => Reads etcd::LeaseTimeToLiveRequest { id: 1, keys: true };
        // Every response has the keyspace's revision.
        EtcdLeaseLeases | EtcdMemberList | EtcdAlarm | EtcdStatus | EtcdAuthStatus => Reads ();
        EtcdDefragment | EtcdHashKv | EtcdSnapshot => Reads ();
        EtcdLock => Adds etcd::LockRequest { name: key, lease: lease_of_lock };
        EtcdUnlock => Removes etcd::UnlockRequest { key };
        EtcdCampaign => Adds etcd::CampaignRequest { name: key, lease: lease_of_lock, value };
        EtcdProclaim => Adds etcd::ProclaimRequest { leader, value };
        EtcdLeader | EtcdObserve => Reads etcd::LeaderRequest { name: key };
        EtcdResign => Removes etcd::ResignRequest { leader };
        EtcdMoveLeader | EtcdUserAdd | EtcdUserGet | EtcdUserList | EtcdUserDelete
            | EtcdUserChangePassword | EtcdUserGrantRole | EtcdUserRevokeRole | EtcdRoleAdd
            | EtcdRoleGet | EtcdRoleList | EtcdRoleDelete | EtcdRoleGrantPermission
            | EtcdRoleRevokePermission | EtcdAuthEnable | EtcdAuthDisable => Other ();
    }
}
