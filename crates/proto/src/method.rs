//! The tables of the methods of the client API and the etcd API.
//!
//! The server's dispatch, access rules, admission and metric labels, and the client's stubs are all
//! derived from them. This module is shared by Quorate's own crates and is not a stable interface.

use crate::v1;

/// The method table. `methods!(SELECTION => callback)` invokes `callback!` with the selected rows.
///
/// A group starts with `DISPATCH (service, class, audit verb, access)`. The class is a
/// [`MethodClass`]; verb and access are defined by `quorate-auth`. The dispatch is one of:
///
/// - `pipelined_reads`, `pipelined_writes`: a unary RPC that is also an operation of `Pipeline`;
/// - `unary_writes`: a write that `Pipeline` does not carry;
/// - `admin`: executed by the meta group's leader;
/// - `custom`: has a hand-written handler.
///
/// The selections `pipelined_writes`, `unary_writes` and `admin` yield only rows. `all` yields
/// every group, as `(attributes) { rows }`.
#[doc(hidden)]
#[macro_export]
macro_rules! methods {
    ($selection:ident => $callback:ident) => {
        $crate::select_methods! {
            $selection => $callback;
            pipelined_reads (Kv, KeyRead, Read, Keys) {
                Get: get(GetRequest) -> GetResponse;
            }
            pipelined_writes (Kv, KeyWrite, Write, Keys) {
                Put: put(PutRequest) -> PutResponse;
                Delete: delete(DeleteRequest) -> DeleteResponse;
                CompareAndSet: compare_and_set(CompareAndSetRequest) -> CompareAndSetResponse;
                Increment: increment(IncrementRequest) -> IncrementResponse;
                Batch: batch(BatchRequest) -> BatchResponse;
                Append: append(AppendRequest) -> AppendResponse;
                Expire: expire(ExpireRequest) -> ExpireResponse;
            }
            unary_writes (Kv, KeyWrite, Write, Keys) {
                Cancel: cancel(CancelRequest) -> CancelResponse;
            }
            custom (Kv, KeyRead, Read, Keys) {
                MultiGet: multi_get(MultiGetRequest) -> MultiGetResponse;
            }
            custom (Kv, Idempotent, Read, Keys) {
                Scan: scan(ScanRequest) -> ScanResponse;
                OpenSession: open_session(OpenSessionRequest) -> OpenSessionResponse;
            }
            custom (Kv, Multiplexed, Read, Keys) {
                Pipeline: pipeline(PipelineRequest) -> PipelineResponse;
            }
            custom (Cluster, Idempotent, Read, AllowStale(Discover)) {
                GetInfo: get_info(GetInfoRequest) -> GetInfoResponse;
                GetMap: get_map(GetMapRequest) -> GetMapResponse;
            }
            custom (Cluster, Idempotent, Read, AllowStale(Monitor)) {
                GetStatus: get_status(GetStatusRequest) -> GetStatusResponse;
            }
            custom (Cluster, Idempotent, Admin, Right(Cluster)) {
                TransferLeader: transfer_leader(TransferLeaderRequest) -> TransferLeaderResponse;
            }
            custom (Auth, Idempotent, Login, Password) {
                Login: login(LoginRequest) -> LoginResponse;
            }
            custom (Auth, MetaWrite, Login, Password) {
                ChangePassword: change_password(ChangePasswordRequest) -> ChangePasswordResponse;
            }
            custom (Auth, Idempotent, Read, Right(Discover)) {
                WhoAmI: who_am_i(WhoAmIRequest) -> WhoAmIResponse;
            }
            custom (Auth, Idempotent, Read, Right(Security)) {
                GetAuth: get_auth(GetAuthRequest) -> GetAuthResponse;
                GetAuditAnchor: get_audit_anchor(GetAuditAnchorRequest) -> GetAuditAnchorResponse;
            }
            custom (Auth, MetaWrite, Admin, Right(Security)) {
                ChangeAuth: change_auth(ChangeAuthRequest) -> ChangeAuthResponse;
                ImportAuth: import_auth(ImportAuthRequest) -> ImportAuthResponse;
            }
            custom (Auth, Idempotent, Admin, Right(Security)) {
                ExportAuth: export_auth(ExportAuthRequest) -> ExportAuthResponse;
            }
            custom (Auth, MetaWrite, Admin, Keys) {
                ChangeGrant: change_grant(ChangeGrantRequest) -> ChangeGrantResponse;
            }
            custom (Keyspaces, Idempotent, Read, Right(Discover)) {
                ListKeyspaces: list_keyspaces(ListKeyspacesRequest) -> ListKeyspacesResponse;
            }
            custom (Keyspaces, MetaWrite, Admin, Right(Cluster)) {
                CreateKeyspace: create_keyspace(CreateKeyspaceRequest) -> CreateKeyspaceResponse;
                AlterKeyspace: alter_keyspace(AlterKeyspaceRequest) -> AlterKeyspaceResponse;
                DropKeyspace: drop_keyspace(DropKeyspaceRequest) -> DropKeyspaceResponse;
            }
            custom (Txn, KeyWrite, Write, Keys) {
                Commit: commit(CommitRequest) -> CommitResponse;
            }
            custom (Txn, Idempotent, Read, Right(Monitor)) {
                ListTransactions:
                    list_transactions(ListTransactionsRequest) -> ListTransactionsResponse;
            }
            custom (Txn, MetaWrite, Admin, Right(Cluster)) {
                AcceptTime: accept_time(AcceptTimeRequest) -> AcceptTimeResponse;
            }
            custom (Crdt, KeyWrite, Write, CrdtKeys) {
                Update: update(UpdateRequest) -> UpdateResponse;
                Seal: seal(SealRequest) -> SealResponse;
                Erase: erase(EraseRequest) -> EraseResponse;
            }
            custom (Crdt, KeyRead, Read, CrdtKeys) {
                Read: read(ReadRequest) -> ReadResponse;
                ListKeys: list_keys(ListKeysRequest) -> ListKeysResponse;
                AwaitThreshold: await_threshold(AwaitThresholdRequest) -> AwaitThresholdResponse;
            }
            custom (Crdt, Idempotent, Read, AllowStale(Discover)) {
                Explain: explain(ExplainRequest) -> ExplainResponse;
            }
            custom (Crdt, KeyWrite, Admin, Right(Cluster)) {
                ReclaimRights: reclaim_rights(ReclaimRightsRequest) -> ReclaimRightsResponse;
            }
            custom (History, KeyRead, Read, Keys) {
                Cut: cut(CutRequest) -> CutResponse;
            }
            custom (History, Idempotent, Read, Keys) {
                Watch: watch(WatchRequest) -> WatchResponse;
            }
            custom (Leases, KeyWrite, Write, Keys) {
                GrantLease: grant_lease(GrantLeaseRequest) -> GrantLeaseResponse;
            }
            custom (Leases, Idempotent, Read, Keys) {
                KeepAlive: keep_alive(KeepAliveRequest) -> KeepAliveResponse;
            }
            custom (Leases, Idempotent, Write, Keys) {
                RevokeLease: revoke_lease(RevokeLeaseRequest) -> RevokeLeaseResponse;
            }
            custom (Leases, KeyRead, Read, Keys) {
                GetLease: get_lease(GetLeaseRequest) -> GetLeaseResponse;
                ListLeases: list_leases(ListLeasesRequest) -> ListLeasesResponse;
            }
            custom (Locks, LongPoll, Write, Keys) {
                AcquireLock: acquire_lock(AcquireLockRequest) -> AcquireLockResponse;
            }
            custom (Locks, Idempotent, Write, Keys) {
                ReleaseLock: release_lock(ReleaseLockRequest) -> ReleaseLockResponse;
            }
            custom (Locks, LongPoll, Read, Keys) {
                ObserveLock: observe_lock(ObserveLockRequest) -> ObserveLockResponse;
            }
            custom (Backup, Idempotent, Admin, Right(Backup)) {
                Hold: hold(HoldRequest) -> HoldResponse;
            }
            custom (Backup, KeyRead, Read, Right(Backup)) {
                CutKeyspaces: cut_keyspaces(CutKeyspacesRequest) -> CutKeyspacesResponse;
                ExportLeases: export_leases(ExportLeasesRequest) -> ExportLeasesResponse;
            }
            custom (Backup, Idempotent, Read, Right(Backup)) {
                ExportCrdt: export_crdt(ExportCrdtRequest) -> ExportCrdtResponse;
            }
            custom (Backup, MetaWrite, Admin, Right(Cluster)) {
                SetMode: set_mode(SetModeRequest) -> SetModeResponse;
            }
            custom (Backup, KeyWrite, Write, Right(Cluster)) {
                Import: import(ImportRequest) -> ImportResponse;
            }
            custom (Backup, Idempotent, Write, Right(Cluster)) {
                RecordMirror: record_mirror(RecordMirrorRequest) -> RecordMirrorResponse;
            }
            custom (Backup, Idempotent, Read, Right(Discover)) {
                ListMirrors: list_mirrors(ListMirrorsRequest) -> ListMirrorsResponse;
            }
            custom (Monitor, Idempotent, Read, AllowStale(Monitor)) {
                GetOverview: get_overview(GetOverviewRequest) -> GetOverviewResponse;
            }
            custom (Monitor, Idempotent, Read, Right(Monitor)) {
                GetActivity: get_activity(GetActivityRequest) -> GetActivityResponse;
                ListEvents: list_events(ListEventsRequest) -> ListEventsResponse;
            }
            custom (Monitor, Idempotent, Admin, Right(Cluster)) {
                GetDiagnostics: get_diagnostics(GetDiagnosticsRequest) -> GetDiagnosticsResponse;
            }
            admin (Cluster, Idempotent, Read, Right(Monitor)) {
                ListMoves: list_moves(ListMovesRequest) -> ListMovesResponse;
            }
            admin (Cluster, MetaWrite, Admin, Right(Cluster)) {
                AddNode: add_node(AddNodeRequest) -> AddNodeResponse;
                Decommission: decommission(DecommissionRequest) -> DecommissionResponse;
                RemoveNode: remove_node(RemoveNodeRequest) -> RemoveNodeResponse;
                ReplaceNode: replace_node(ReplaceNodeRequest) -> ReplaceNodeResponse;
                LabelNode: label_node(LabelNodeRequest) -> LabelNodeResponse;
                SetReplicas: set_replicas(SetReplicasRequest) -> SetReplicasResponse;
                SetZones: set_zones(SetZonesRequest) -> SetZonesResponse;
                SetBalance: set_balance(SetBalanceRequest) -> SetBalanceResponse;
                SplitShard: split_shard(SplitShardRequest) -> SplitShardResponse;
                MergeShards: merge_shards(MergeShardsRequest) -> MergeShardsResponse;
                CancelMove: cancel_move(CancelMoveRequest) -> CancelMoveResponse;
                Resize: resize(ResizeRequest) -> ResizeResponse;
                RecoverShards: recover_shards(RecoverShardsRequest) -> RecoverShardsResponse;
                SetSetting: set_setting(SetSettingRequest) -> SetSettingResponse;
                MaintainNode: maintain_node(MaintainNodeRequest) -> MaintainNodeResponse;
            }
            admin (Cluster, Idempotent, Admin, Right(Cluster)) {
                VerifyShard: verify_shard(VerifyShardRequest) -> VerifyShardResponse;
            }
        }
    };
}

/// Implements the selections of [`methods!`].
#[doc(hidden)]
#[macro_export]
macro_rules! select_methods {
    (all => $callback:ident; $($_dispatch:ident $attributes:tt $rows:tt)*) => {
        $callback! { $($attributes $rows)* }
    };
    (pipelined_writes => $callback:ident; pipelined_writes $_:tt $rows:tt $($_rest:tt)*) => {
        $callback! $rows
    };
    (unary_writes => $callback:ident; unary_writes $_:tt $rows:tt $($_rest:tt)*) => {
        $callback! $rows
    };
    (admin => $callback:ident; $(admin $_:tt { $($rows:tt)* })+) => {
        $callback! { $($($rows)*)+ }
    };
    ($selection:ident => $callback:ident; $_skipped:ident $_:tt $_rows:tt $($rest:tt)*) => {
        $crate::select_methods! { $selection => $callback; $($rest)* }
    };
}

/// The table of the etcd API. `etcd_methods!(callback)` invokes `callback!` with all rows, each of
/// the form `Method (class, audit verb, access) "path" (request -> response);`.
#[doc(hidden)]
#[macro_export]
macro_rules! etcd_methods {
    ($callback:ident $($leading:tt)?) => {
        $callback! {
            $($leading)?
            EtcdRange (KeyRead, Read, Keys) "etcdserverpb.KV/Range" (RangeRequest -> RangeResponse);
            EtcdRangeStream (KeyRead, Read, Keys) "etcdserverpb.KV/RangeStream"
                (RangeStreamRequest -> RangeStreamResponse);
            EtcdPut (KeyWrite, Write, Keys) "etcdserverpb.KV/Put" (PutRequest -> PutResponse);
            EtcdDeleteRange (KeyWrite, Write, Keys) "etcdserverpb.KV/DeleteRange"
                (DeleteRangeRequest -> DeleteRangeResponse);
            EtcdTxn (KeyWrite, Write, Keys) "etcdserverpb.KV/Txn" (TxnRequest -> TxnResponse);
            EtcdCompact (KeyWrite, Write, Keys) "etcdserverpb.KV/Compact"
                (CompactionRequest -> CompactionResponse);
            EtcdWatch (Idempotent, Read, Keys) "etcdserverpb.Watch/Watch"
                (WatchRequest -> WatchResponse);
            EtcdLeaseGrant (KeyWrite, Write, Keys) "etcdserverpb.Lease/LeaseGrant"
                (LeaseGrantRequest -> LeaseGrantResponse);
            EtcdLeaseRevoke (Idempotent, Write, Keys) "etcdserverpb.Lease/LeaseRevoke"
                (LeaseRevokeRequest -> LeaseRevokeResponse);
            EtcdLeaseKeepAlive (Idempotent, Read, Keys) "etcdserverpb.Lease/LeaseKeepAlive"
                (LeaseKeepAliveRequest -> LeaseKeepAliveResponse);
            EtcdLeaseTimeToLive (KeyRead, Read, Keys) "etcdserverpb.Lease/LeaseTimeToLive"
                (LeaseTimeToLiveRequest -> LeaseTimeToLiveResponse);
            EtcdLeaseLeases (KeyRead, Read, Keys) "etcdserverpb.Lease/LeaseLeases"
                (LeaseLeasesRequest -> LeaseLeasesResponse);
            EtcdMemberList (Idempotent, Read, AllowStale(Discover))
                "etcdserverpb.Cluster/MemberList" (MemberListRequest -> MemberListResponse);
            EtcdAlarm (Idempotent, Read, AllowStale(Discover)) "etcdserverpb.Maintenance/Alarm"
                (AlarmRequest -> AlarmResponse);
            EtcdStatus (Idempotent, Read, AllowStale(Discover)) "etcdserverpb.Maintenance/Status"
                (StatusRequest -> StatusResponse);
            EtcdAuthStatus (Idempotent, Read, Right(Discover)) "etcdserverpb.Auth/AuthStatus"
                (AuthStatusRequest -> AuthStatusResponse);
            EtcdAuthenticate (Idempotent, Login, Password) "etcdserverpb.Auth/Authenticate"
                (AuthenticateRequest -> AuthenticateResponse);
            EtcdDefragment (Idempotent, Read, Right(Discover)) "etcdserverpb.Maintenance/Defragment"
                (DefragmentRequest -> DefragmentResponse);
            EtcdHashKv (Idempotent, Read, Keys) "etcdserverpb.Maintenance/HashKV"
                (HashKvRequest -> HashKvResponse);
            EtcdSnapshot (Idempotent, Admin, Keys) "etcdserverpb.Maintenance/Snapshot"
                (SnapshotRequest -> SnapshotResponse);
            EtcdMoveLeader (Idempotent, Admin, Right(Cluster)) "etcdserverpb.Maintenance/MoveLeader"
                (MoveLeaderRequest -> MoveLeaderResponse);
            EtcdUserAdd (MetaWrite, Admin, Right(Security)) "etcdserverpb.Auth/UserAdd"
                (AuthUserAddRequest -> AuthUserAddResponse);
            EtcdUserGet (Idempotent, Read, Right(Discover)) "etcdserverpb.Auth/UserGet"
                (AuthUserGetRequest -> AuthUserGetResponse);
            EtcdUserList (Idempotent, Read, Right(Security)) "etcdserverpb.Auth/UserList"
                (AuthUserListRequest -> AuthUserListResponse);
            EtcdUserDelete (MetaWrite, Admin, Right(Security)) "etcdserverpb.Auth/UserDelete"
                (AuthUserDeleteRequest -> AuthUserDeleteResponse);
            EtcdUserChangePassword (MetaWrite, Admin, Right(Security))
                "etcdserverpb.Auth/UserChangePassword"
                (AuthUserChangePasswordRequest -> AuthUserChangePasswordResponse);
            EtcdUserGrantRole (MetaWrite, Admin, Right(Security)) "etcdserverpb.Auth/UserGrantRole"
                (AuthUserGrantRoleRequest -> AuthUserGrantRoleResponse);
            EtcdUserRevokeRole (MetaWrite, Admin, Right(Security))
                "etcdserverpb.Auth/UserRevokeRole"
                (AuthUserRevokeRoleRequest -> AuthUserRevokeRoleResponse);
            EtcdRoleAdd (MetaWrite, Admin, Right(Security)) "etcdserverpb.Auth/RoleAdd"
                (AuthRoleAddRequest -> AuthRoleAddResponse);
            EtcdRoleGet (Idempotent, Read, Right(Discover)) "etcdserverpb.Auth/RoleGet"
                (AuthRoleGetRequest -> AuthRoleGetResponse);
            EtcdRoleList (Idempotent, Read, Right(Security)) "etcdserverpb.Auth/RoleList"
                (AuthRoleListRequest -> AuthRoleListResponse);
            EtcdRoleDelete (MetaWrite, Admin, Right(Security)) "etcdserverpb.Auth/RoleDelete"
                (AuthRoleDeleteRequest -> AuthRoleDeleteResponse);
            EtcdRoleGrantPermission (MetaWrite, Admin, Right(Security))
                "etcdserverpb.Auth/RoleGrantPermission"
                (AuthRoleGrantPermissionRequest -> AuthRoleGrantPermissionResponse);
            EtcdRoleRevokePermission (MetaWrite, Admin, Right(Security))
                "etcdserverpb.Auth/RoleRevokePermission"
                (AuthRoleRevokePermissionRequest -> AuthRoleRevokePermissionResponse);
            EtcdLock (LongPoll, Write, Keys) "v3lockpb.Lock/Lock" (LockRequest -> LockResponse);
            EtcdUnlock (KeyWrite, Write, Keys) "v3lockpb.Lock/Unlock"
                (UnlockRequest -> UnlockResponse);
            EtcdCampaign (LongPoll, Write, Keys) "v3electionpb.Election/Campaign"
                (CampaignRequest -> CampaignResponse);
            EtcdProclaim (KeyWrite, Write, Keys) "v3electionpb.Election/Proclaim"
                (ProclaimRequest -> ProclaimResponse);
            EtcdLeader (KeyRead, Read, Keys) "v3electionpb.Election/Leader"
                (LeaderRequest -> LeaderResponse);
            EtcdObserve (Idempotent, Read, Keys) "v3electionpb.Election/Observe"
                (ObserveRequest -> LeaderResponse);
            EtcdResign (KeyWrite, Write, Keys) "v3electionpb.Election/Resign"
                (ResignRequest -> ResignResponse);
            EtcdAuthEnable (Idempotent, Admin, Right(Security)) "etcdserverpb.Auth/AuthEnable"
                (AuthEnableRequest -> AuthEnableResponse);
            EtcdAuthDisable (Idempotent, Admin, Right(Security)) "etcdserverpb.Auth/AuthDisable"
                (AuthDisableRequest -> AuthDisableResponse);
        }
    };
}

/// The effect of a method, which decides how it is admitted and what outcome its failures report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MethodClass {
    /// Reads the keys that it names.
    KeyRead,
    /// Changes the keys that it names.
    KeyWrite,
    /// Carries reads and writes, each of which is admitted separately.
    Multiplexed,
    /// Changes the cluster map or the auth state.
    MetaWrite,
    /// Waits for another client. It is safe to repeat.
    LongPoll,
    /// Any other method. It is safe to repeat, so its failures report no outcome.
    Idempotent,
}

/// The request message of a method.
pub trait MethodRequest: prost::Message + Default + 'static {
    /// The method.
    const METHOD: Method;

    /// The method's response message.
    type Response: prost::Message + 'static;

    /// The features that a node must support to execute the request.
    fn required_features(&self) -> &[u32];
}

macro_rules! define_methods {
    ([$(($service:ident, $class:ident, $($_rule:tt)+) {
        $($method:ident: $_function:ident($request:ident) -> $response:ident;)+
    })+] $($etcd:ident ($etcd_class:ident, $($_etcd_rule:tt)+) $_path:literal $_types:tt;)+) => {
        /// A method of the client API or the etcd API. Its discriminant is its position in the two
        /// tables.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Method { $($($method,)+)+ $($etcd,)+ }

        impl Method {
            /// All methods, in table order.
            pub const ALL: &[Self] = &[$($(Self::$method,)+)+ $(Self::$etcd,)+];

            /// Looks up a method of the client API by its name, such as `Get`.
            #[must_use]
            pub fn named(name: &str) -> Option<Self> {
                match name {
                    $($(stringify!($method) => Some(Self::$method),)+)+
                    _ => None,
                }
            }

            /// The method's name, without its service.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $($(Self::$method => stringify!($method),)+)+
                    $(Self::$etcd => stringify!($etcd),)+
                }
            }

            /// The name of the method's service, such as `Kv`; `Etcd` for all of the etcd API.
            #[must_use]
            pub const fn service(self) -> &'static str {
                match self {
                    $($(Self::$method)|+ => stringify!($service),)+
                    $(Self::$etcd)|+ => "Etcd",
                }
            }

            /// The method's class.
            #[must_use]
            pub const fn class(self) -> MethodClass {
                match self {
                    $($(Self::$method)|+ => MethodClass::$class,)+
                    $(Self::$etcd => MethodClass::$etcd_class,)+
                }
            }
        }

        $($(impl MethodRequest for v1::$request {
            const METHOD: Method = Method::$method;
            type Response = v1::$response;

            fn required_features(&self) -> &[u32] {
                &self.required_features
            }
        })+)+
    };
}

macro_rules! with_etcd_methods {
    ($($groups:tt)+) => {
        etcd_methods!(define_methods [$($groups)+]);
    };
}

methods!(all => with_etcd_methods);
