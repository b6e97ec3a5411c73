//! What the middleware needs to know about etcd requests: permissions, audit lines and admission.
//!
//! The rules are those of the native API. Both branches of a transaction count at every depth.

use std::sync::Arc;

use prost::Message;
use quorate_auth::{AuditVerb, KeyspaceUse, RequiredPermission, RequiredPermissions};
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::{self as wire, watch_request::RequestUnion};
use quorate_proto::method::{Method, MethodClass};
use quorate_proto::span::KeyRange;
use quorate_proto::v1::{Grant, ReadLevel, Right};
use quorate_router::outcome::OutcomeScope;
use quorate_service::middleware::RequestInfo;

use crate::range_stream::RangeStreamRequest;

/// The request message of a method.
pub(crate) trait MethodRequest: Message + Default + 'static {
    const METHOD: Method;
    type Response: Message + Default + 'static;
}

macro_rules! request_type {
    (RangeStreamRequest) => {
        RangeStreamRequest
    };
    ($request:ident) => {
        wire::$request
    };
}

macro_rules! method_requests {
    ($($method:ident $_rule:tt $_path:literal ($request:ident -> $response:ident);)+) => {$(
        impl MethodRequest for request_type!($request) {
            const METHOD: Method = Method::$method;
            type Response = wire::$response;
        }
    )+};
}

quorate_proto::etcd_methods!(method_requests);

/// Receives the permissions of a request.
pub(crate) struct Needs<'a> {
    keyspace: &'a str,
    each: &'a mut dyn FnMut(RequiredPermission<'_>),
}

impl Needs<'_> {
    fn keys(&mut self, right: Right, key: &[u8], range_end: &[u8]) {
        if range_end.is_empty() {
            return (self.each)(RequiredPermission::Key(right, key));
        }
        let KeyRange { start, end } = KeyRange::of(key, range_end);
        self.grant(Grant { start, end, ..Grant::of(right) });
    }

    /// Requires permissions on all candidates of a lock or an election.
    fn candidates(&mut self, rights: &[Right], name: &[u8]) {
        let KeyRange { start, end } = candidates(name);
        rights.iter().for_each(|right| self.keys(*right, &start, &end));
    }

    fn leader(&mut self, leader: Option<&wire::LeaderKey>) {
        for right in [Right::Read, Right::Write] {
            leader.iter().for_each(|leader| self.keys(right, &leader.key, &[]));
        }
    }

    fn grant(&mut self, grant: Grant) {
        (self.each)(RequiredPermission::Range(grant.in_keyspace(self.keyspace)));
    }
}

/// Returns the keys of a lock or an election, which start with its name and a slash.
pub(crate) fn candidates(name: &[u8]) -> KeyRange {
    KeyRange::of(&[name, b"/"].concat(), &[name, b"0"].concat())
}

/// The rules of one kind of request.
pub(crate) trait Access: MethodRequest {
    fn require(&self, _: &mut Needs<'_>) {}

    /// Describes a request that its keys do not explain.
    fn describe(&self) -> Option<String> {
        None
    }

    /// Whether it only reads, although its method can write.
    fn only_reads(&self) -> bool {
        false
    }

    /// The level of a read. A stale one is served as soon as storage is open.
    fn level(&self) -> Option<ReadLevel> {
        None
    }
}

impl Access for wire::RangeRequest {
    fn require(&self, needs: &mut Needs<'_>) {
        needs.keys(Right::Read, &self.key, &self.range_end);
    }

    fn level(&self) -> Option<ReadLevel> {
        Some(if self.serializable { ReadLevel::Stale } else { ReadLevel::Linearizable })
    }
}

impl Access for RangeStreamRequest {
    fn require(&self, needs: &mut Needs<'_>) {
        self.0.require(needs);
    }

    fn level(&self) -> Option<ReadLevel> {
        self.0.level()
    }
}

impl Access for wire::PutRequest {
    fn require(&self, needs: &mut Needs<'_>) {
        needs.keys(Right::Write, &self.key, &[]);
        if self.prev_kv {
            needs.keys(Right::Read, &self.key, &[]);
        }
    }
}

impl Access for wire::DeleteRangeRequest {
    fn require(&self, needs: &mut Needs<'_>) {
        needs.keys(Right::Write, &self.key, &self.range_end);
        // The counts of chosen subranges would reveal the names of the keys.
        if self.prev_kv || !self.range_end.is_empty() {
            needs.keys(Right::Read, &self.key, &self.range_end);
        }
    }
}

impl Access for wire::TxnRequest {
    fn require(&self, needs: &mut Needs<'_>) {
        self.compare.iter().for_each(|it| needs.keys(Right::Read, &it.key, &it.range_end));
        for operation in self.operations() {
            match operation {
                Request::RequestRange(range) => range.require(needs),
                Request::RequestPut(put) => put.require(needs),
                Request::RequestDeleteRange(delete) => delete.require(needs),
                Request::RequestTxn(nested) => nested.require(needs),
            }
        }
    }

    fn only_reads(&self) -> bool {
        self.is_read_only()
    }
}

/// It takes the past of every key from all other users.
impl Access for wire::CompactionRequest {
    fn require(&self, needs: &mut Needs<'_>) {
        needs.grant(Grant::of(Right::Write));
    }

    fn describe(&self) -> Option<String> {
        Some(format!("revision {}", self.revision))
    }
}

/// Only the creation of a watcher is authorized. Events contain values, so it also reads.
impl Access for wire::WatchRequest {
    fn require(&self, needs: &mut Needs<'_>) {
        if let Some(RequestUnion::CreateRequest(create)) = &self.request_union {
            needs.keys(Right::Watch, &create.key, &create.range_end);
            needs.keys(Right::Read, &create.key, &create.range_end);
        }
    }
}

macro_rules! lease_requests {
    ($($($request:ident)|+ => |$it:ident| $about:expr;)+) => {$($(
        impl Access for wire::$request {
            fn require(&self, needs: &mut Needs<'_>) {
                (needs.each)(RequiredPermission::Keyspace(KeyspaceUse::Leases));
            }

            fn describe(&self) -> Option<String> {
                let $it = self;
                $about
            }
        }
    )+)+};
}

lease_requests! {
    LeaseGrantRequest => |it| Some(format!("ttl {} s", it.ttl));
    LeaseRevokeRequest | LeaseKeepAliveRequest | LeaseTimeToLiveRequest
        => |it| Some(format!("lease {}", it.id.cast_unsigned()));
    LeaseLeasesRequest => |_it| None;
}

impl Access for wire::StatusRequest {
    fn level(&self) -> Option<ReadLevel> {
        Some(ReadLevel::Stale)
    }
}

macro_rules! requirements {
    ($($($request:ident)|+ => |$it:ident, $needs:ident| $require:expr;)+) => {$($(
        impl Access for wire::$request {
            fn require(&self, $needs: &mut Needs<'_>) {
                let $it = self;
                $require;
            }
        }
    )+)+};
}

requirements! {
    LockRequest | CampaignRequest
        => |it, needs| needs.candidates(&[Right::Read, Right::Write], &it.name);
    UnlockRequest => |it, needs| needs.keys(Right::Write, &it.key, &[]);
    ProclaimRequest | ResignRequest => |it, needs| needs.leader(it.leader.as_ref());
    LeaderRequest => |it, needs| needs.candidates(&[Right::Read], &it.name);
    ObserveRequest => |it, needs| needs.candidates(&[Right::Read, Right::Watch], &it.name);
    SnapshotRequest | HashKvRequest => |_it, needs| needs.grant(Grant::of(Right::Read));
}

macro_rules! descriptions {
    ($($($request:ident)|+ => |$it:ident| $about:expr;)+) => {$($(
        impl Access for wire::$request {
            fn describe(&self) -> Option<String> {
                let $it = self;
                Some($about)
            }
        }
    )+)+};
}

descriptions! {
    AuthenticateRequest | AuthUserAddRequest | AuthUserGetRequest | AuthUserDeleteRequest
        | AuthUserChangePasswordRequest => |it| format!("user {}", it.name);
    AuthUserGrantRoleRequest => |it| format!("user {}, role {}", it.user, it.role);
    AuthUserRevokeRoleRequest => |it| format!("user {}, role {}", it.name, it.role);
    AuthRoleAddRequest => |it| format!("role {}", it.name);
    AuthRoleGetRequest | AuthRoleDeleteRequest => |it| format!("role {}", it.role);
    MoveLeaderRequest => |it| format!("to n{}", it.target_id);
}

/// The right `security` includes what these two require, which puts their keys in the audit log.
impl Access for wire::AuthRoleGrantPermissionRequest {
    fn require(&self, needs: &mut Needs<'_>) {
        self.perm.iter().for_each(|it| needs.keys(Right::Admin, &it.key, &it.range_end));
    }

    fn describe(&self) -> Option<String> {
        Some(format!("role {}, {}", self.name, self.perm.as_ref()?.perm_type().as_str_name()))
    }
}

impl Access for wire::AuthRoleRevokePermissionRequest {
    fn require(&self, needs: &mut Needs<'_>) {
        needs.keys(Right::Admin, &self.key, &self.range_end);
    }

    fn describe(&self) -> Option<String> {
        Some(format!("role {}", self.role))
    }
}

impl Access for wire::AuthUserListRequest {}
impl Access for wire::AuthRoleListRequest {}
impl Access for wire::DefragmentRequest {}
impl Access for wire::MemberListRequest {}
impl Access for wire::AlarmRequest {}
impl Access for wire::AuthStatusRequest {}
impl Access for wire::AuthEnableRequest {}
impl Access for wire::AuthDisableRequest {}

/// A request, and the keyspace of the listener that received it.
pub(crate) struct Incoming<R> {
    pub request: R,
    keyspace: Arc<str>,
    bytes: usize,
}

impl<R: Access> Incoming<R> {
    pub fn new(request: R, keyspace: Arc<str>) -> Self {
        Self { bytes: request.encoded_len(), request, keyspace }
    }
}

impl<R: Access> RequestInfo for Incoming<R> {
    fn method(&self) -> Method {
        R::METHOD
    }

    fn outcome_scope(&self) -> OutcomeScope {
        OutcomeScope::of_method(R::METHOD)
    }

    fn reserved_bytes(&self) -> u64 {
        self.bytes as u64
    }

    fn charged_bytes(&self) -> usize {
        self.bytes
    }

    fn required_features(&self) -> &[u32] {
        &[]
    }

    fn permissions(&self) -> &dyn RequiredPermissions {
        self
    }

    fn level(&self) -> Option<ReadLevel> {
        self.request.level()
    }
}

impl<R: Access> RequiredPermissions for Incoming<R> {
    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        self.request.require(&mut Needs { keyspace: &self.keyspace, each });
    }

    fn keyspace(&self) -> &str {
        &self.keyspace
    }

    fn is_long_lived(&self) -> bool {
        matches!(R::METHOD, Method::EtcdWatch | Method::EtcdObserve)
            || R::METHOD.class() == MethodClass::LongPoll
    }

    fn is_renewal(&self) -> bool {
        R::METHOD == Method::EtcdLeaseKeepAlive
    }

    fn audit_verb(&self) -> Option<AuditVerb> {
        self.request.only_reads().then_some(AuditVerb::Read)
    }

    fn audit_description(&self) -> Option<String> {
        self.request.describe()
    }
}
