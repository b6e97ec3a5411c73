//! The permissions that a request requires in addition to its method's rule, and its description in
//! the audit log.
//!
//! Writes are checked by the operations of their command. A condition, a previous value or a sum
//! reveals the stored value, so each also requires the read permission. A TTL requires nothing
//! more, because whoever may write a key may also delete it.

mod backup;
mod crdt;
mod history;
mod leases;
mod txn;

use bytes::Bytes;
use quorate_proto::raft::v1::CommandOperation;
use quorate_proto::v1::change_auth_request::Change;
use quorate_proto::v1::{self as wire, Grant, Right};

use crate::rules::AuditVerb;
pub use txn::program_permissions;

/// One required permission.
#[derive(Clone, Debug, PartialEq)]
pub enum RequiredPermission<'a> {
    /// For one key in the request's keyspace.
    Key(Right, &'a [u8]),
    /// For all keys of a range, or for the cluster.
    Range(Grant),
    /// For settling a write that was routed by this key. A transaction that only deletes ranges is
    /// routed by a key that it reads, so reading suffices for one who writes in the keyspace.
    Anchor(&'a [u8]),
    /// For a use of the request's keyspace that names no keys.
    Keyspace(KeyspaceUse),
}

/// A use of a keyspace that names no keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyspaceUse {
    /// Taking a cut, which whoever reads some key may do.
    Cut,
    /// Blocking all writers, which one who writes all keys can also do with a transaction.
    StrictCut,
    /// Managing leases, which are of use only to one who writes some key or administers all.
    Leases,
}

/// A request as seen by authorization and the audit log.
pub trait RequiredPermissions {
    /// Calls `each` with every required permission.
    fn for_each_permission(&self, _each: &mut dyn FnMut(RequiredPermission<'_>)) {}

    /// The keyspace of its keys, as the request names it.
    fn keyspace(&self) -> &str {
        ""
    }

    /// Whether that keyspace may be served with a stale auth state.
    fn serves_unconfirmed(&self) -> bool {
        false
    }

    /// Whether the request lasts until others act, as a watch or a wait for a lock does.
    fn is_long_lived(&self) -> bool {
        false
    }

    /// Whether the request renews leases, which exempts it from the request and byte limits.
    fn is_renewal(&self) -> bool {
        false
    }

    /// The audit category, if it differs from that of the method.
    fn audit_verb(&self) -> Option<AuditVerb> {
        None
    }

    /// Describes a request that its keys do not explain. Must never include a secret.
    fn audit_description(&self) -> Option<String> {
        None
    }
}

/// A request that has not been decoded.
impl RequiredPermissions for () {}

impl RequiredPermissions for CommandOperation {
    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        let (writes, reads) = self.writes_and_reads();
        require_key(&self.key, writes, reads, each);
    }
}

fn require_key(
    key: &[u8],
    writes: bool,
    reads: bool,
    each: &mut dyn FnMut(RequiredPermission<'_>),
) {
    if writes {
        each(RequiredPermission::Key(Right::Write, key));
    }
    if reads {
        each(RequiredPermission::Key(Right::Read, key));
    }
}

/// The keys that a scan may return, whatever its page token says.
#[must_use]
pub fn scan_range(request: &wire::ScanRequest) -> Grant {
    range_grant(Right::Read, &request.prefix, &request.start, &request.end)
}

/// A request with both a prefix and bounds is rejected later, as invalid.
fn range_grant(right: Right, prefix: &[u8], start: &Bytes, end: &Bytes) -> Grant {
    match prefix {
        [] => Grant { start: start.clone(), end: end.clone(), ..Grant::of(right) },
        _ => Grant::of_prefix(right, prefix),
    }
}

impl RequiredPermissions for wire::GetRequest {
    fn keyspace(&self) -> &str {
        &self.keyspace
    }

    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        each(RequiredPermission::Key(Right::Read, &self.key));
    }
}

impl RequiredPermissions for wire::MultiGetRequest {
    fn keyspace(&self) -> &str {
        &self.keyspace
    }

    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        self.keys.iter().for_each(|key| each(RequiredPermission::Key(Right::Read, key)));
    }
}

impl RequiredPermissions for wire::ScanRequest {
    fn keyspace(&self) -> &str {
        &self.keyspace
    }

    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        each(RequiredPermission::Range(scan_range(self).in_keyspace(&self.keyspace)));
    }
}

impl RequiredPermissions for wire::ChangeGrantRequest {
    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        for grant in &self.grants {
            each(RequiredPermission::Range(match grant.right().is_key_scoped() {
                true => Grant { right: Right::Admin.into(), ..grant.clone() },
                false => Grant::of(Right::Security),
            }));
        }
    }

    fn audit_description(&self) -> Option<String> {
        let grants: Vec<String> = self.grants.iter().map(Grant::to_string).collect();
        let verb = if self.revoke { "revoke" } else { "grant" };
        Some(format!("{verb} role {}: {}", self.role, grants.join(", ")))
    }
}

impl RequiredPermissions for wire::ChangeAuthRequest {
    fn audit_description(&self) -> Option<String> {
        Some(match self.change.as_ref()? {
            Change::AddUser(it) => {
                format!("add user {} with the roles {}", it.user, list(&it.roles))
            }
            Change::RemoveUser(user) => format!("remove user {user}"),
            Change::SetPassword(it) => format!("set the password of {}", it.user),
            Change::ChangeRoles(it) => {
                format!("give {} the roles {}, take {}", it.user, list(&it.add), list(&it.remove))
            }
            Change::AddRole(role) => format!("add role {role}"),
            Change::RemoveRole(role) => format!("remove role {role}"),
            Change::SetLimits(it) => describe_limits(it),
            Change::CreateToken(it) => format!("create token {} of {}", it.name, it.user),
            Change::RevokeToken(it) => format!("revoke token {} of {}", it.name, it.user),
            Change::Enable(true) => "enable".to_owned(),
            Change::Enable(false) => "disable".to_owned(),
            Change::RotateKey(_) => "rotate the signing key".to_owned(),
        })
    }
}

fn list(items: &[String]) -> String {
    format!("[{}]", items.join(", "))
}

fn describe_limits(request: &wire::SetLimits) -> String {
    let target = match request.user.as_str() {
        "" => "the default limits".to_owned(),
        user => format!("the limits of {user}"),
    };
    match request.limits {
        None => format!("remove {target}"),
        Some(wire::PrincipalLimits { requests_per_second, bytes_per_second, in_flight }) => {
            format!(
                "set {target} to {requests_per_second} requests/s, {bytes_per_second} bytes/s, \
             {in_flight} in flight"
            )
        }
    }
}

/// Formats the arguments of a cluster change, and marks a dry run.
macro_rules! change {
    ($request:ident, $($format:tt)+) => {
        Some(format!($($format)+) + if $request.dry_run { ", dry run" } else { "" })
    };
}

impl RequiredPermissions for wire::CreateKeyspaceRequest {
    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        if self.mode != 0 {
            each(RequiredPermission::Range(Grant::of(Right::Write).in_keyspace(&self.name)));
        }
        if self.settings.as_ref().is_some_and(|it| it.serve_unconfirmed()) {
            each(RequiredPermission::Range(Grant::of(Right::Security)));
        }
    }

    fn audit_description(&self) -> Option<String> {
        let kind = match self.crdt_type() {
            wire::CrdtType::Unspecified => self.partitioner().name(),
            crdt_type => crdt_type.name(),
        };
        let choice =
            describe_unconfirmed(self.settings.as_ref().and_then(|it| it.serve_unconfirmed));
        let mode = if self.mode == 0 { String::new() } else { format!(", {}", self.mode().name()) };
        change!(self, "keyspace {}, {kind}{choice}{mode}", self.name)
    }
}

impl RequiredPermissions for wire::AlterKeyspaceRequest {
    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        if altered_unconfirmed(self) == Some(true) {
            each(RequiredPermission::Range(Grant::of(Right::Security)));
        }
    }

    fn audit_description(&self) -> Option<String> {
        let names: Vec<_> = self.partitions.iter().map(|it| it.name.clone()).collect();
        let (fields, partitions) = (list(&self.fields), list(&names));
        let choice = describe_unconfirmed(altered_unconfirmed(self));
        change!(self, "keyspace {}{choice}, fields {fields}, partitions {partitions}", self.name)
    }
}

/// The new value of `serve_unconfirmed`, if the request sets one.
fn altered_unconfirmed(request: &wire::AlterKeyspaceRequest) -> Option<bool> {
    let is_altered = request.fields.iter().any(|field| field == "serve_unconfirmed");
    is_altered.then(|| request.settings.as_ref().is_some_and(|it| it.serve_unconfirmed()))
}

fn describe_unconfirmed(choice: Option<bool>) -> String {
    choice.map_or_else(String::new, |choice| format!(", serve_unconfirmed {choice}"))
}

macro_rules! about {
    ($($($request:ident)|+ => |$it:ident| $about:expr;)+) => {$($(
        impl RequiredPermissions for wire::$request {
            fn audit_description(&self) -> Option<String> {
                let $it = self;
                $about
            }
        }
    )+)+};
}

impl RequiredPermissions for wire::ImportAuthRequest {
    fn audit_description(&self) -> Option<String> {
        let wire::AuthExport { users, roles, .. } = self.content.as_ref()?;
        let choice = match self.on_conflict() {
            wire::AuthConflict::Unspecified => "",
            wire::AuthConflict::Keep => ", keep existing",
            wire::AuthConflict::Replace => ", replace",
        };
        let prune = if self.prune { ", remove all others" } else { "" };
        let users: Vec<_> = users.iter().map(|it| it.name.clone()).collect();
        let roles: Vec<_> = roles.iter().map(|it| it.name.clone()).collect();
        // The names come last, because a long description is truncated.
        change!(self, "import {} users and {} roles{choice}{prune}", users.len(), roles.len())
            .map(|summary| format!("{summary}: users {}, roles {}", list(&users), list(&roles)))
    }
}

about! {
    ExportAuthRequest => |_it| Some("export users and roles".to_owned());
    LoginRequest | ChangePasswordRequest => |it| Some(format!("user {}", it.user));
    TransferLeaderRequest => |it| Some(match it.to_node_id {
        0 => format!("shard {} to its preferred leader", it.shard),
        node => format!("shard {} to node {node}", it.shard),
    });
    AddNodeRequest => |it| match it.node_id {
        0 => change!(it, "node {}", it.name),
        id => change!(it, "node {id}"),
    };
    ResizeRequest => |it| match &it.only[..] {
        [] => change!(it, "{} nodes", it.nodes),
        names => change!(it, "{} nodes of {}", it.nodes, list(names)),
    };
    DecommissionRequest => |it| change!(it, "node {}", it.node_id);
    RemoveNodeRequest | ReplaceNodeRequest => |it| {
        change!(it, "node {}{}", it.node_id, if it.even_so { ", forced" } else { "" })
    };
    MaintainNodeRequest => |it| match it.duration {
        Some(time) if !it.end => change!(it, "node {} for {} s", it.node_id, time.seconds),
        _ => change!(it, "node {}, end", it.node_id),
    };
    LabelNodeRequest => |it| {
        let labels = it.labels.iter().map(|(name, value)| format!("{name}={value}"));
        change!(it, "node {}, labels {}", it.node_id, list(&labels.collect::<Vec<_>>()))
    };
    SetReplicasRequest => |it| change!(it, "replicas {}", it.replicas);
    SetZonesRequest => |it| {
        let kind = if it.of_leaders { "leader" } else { "replica" };
        change!(it, "{kind} zones {}", list(&it.zones))
    };
    SetBalanceRequest => |it| {
        let order = it.order().as_str_name().trim_start_matches("BALANCE_ORDER_");
        change!(it, "balance {}", order.to_lowercase())
    };
    SetSettingRequest => |it| match &it.value {
        Some(value) => change!(it, "set {} to {value}", it.name),
        None => change!(it, "unset {}", it.name),
    };
    SplitShardRequest => |it| match it.at {
        0 if !it.at_key.is_empty() => change!(it, "shard {} at a key", it.shard),
        0 => change!(it, "shard {} in the middle", it.shard),
        at => change!(it, "shard {} at {at:016x}", it.shard),
    };
    MergeShardsRequest => |it| match it.neighbour {
        0 => change!(it, "shard {} with its neighbour", it.shard),
        other => change!(it, "shard {} with shard {other}", it.shard),
    };
    RecoverShardsRequest => |it| {
        let ids = |ids: &[u64]| list(&ids.iter().map(u64::to_string).collect::<Vec<_>>());
        change!(it, "shards {}, stopped nodes {}", ids(&it.shards), ids(&it.stopped_node_ids))
    };
    CancelMoveRequest => |it| change!(it, "shard {}", it.shard);
    DropKeyspaceRequest => |it| {
        change!(it, "keyspace {}{}", it.name, if it.even_so { ", forced" } else { "" })
    };
    ListKeyspacesRequest => |it| (!it.name.is_empty()).then(|| format!("keyspace {}", it.name));
    ListTransactionsRequest => |it| {
        (!it.keyspace.is_empty()).then(|| format!("keyspace {}", it.keyspace))
    };
    AcceptTimeRequest => |it| Some(format!("time {} ms", it.time_ms));
    VerifyShardRequest => |it| Some(format!("shard {}", it.shard));
    GetDiagnosticsRequest => |it| (it.node_id != 0).then(|| format!("node {}", it.node_id));
    GetOverviewRequest | GetActivityRequest | ListEventsRequest => |_it| None;
    OpenSessionRequest | GetInfoRequest | GetMapRequest | GetStatusRequest | ListMovesRequest
        | WhoAmIRequest | GetAuthRequest | GetAuditAnchorRequest | PipelineRequest => |_it| None;
}
