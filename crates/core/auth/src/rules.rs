//! The access rule of every method that any listener serves.

use quorate_proto::method::Method;
use quorate_proto::v1::Right;

/// Who may call a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Anyone, even without TLS.
    Everyone,
    /// A caller whose request contains a valid password.
    Password,
    /// A principal with this permission, even if the node's auth state is stale. These methods are
    /// needed to diagnose a lost quorum.
    AllowStale(Right),
    /// A principal with this permission.
    Right(Right),
    /// A principal with at least one permission, and with all that the request
    /// [requires](crate::RequiredPermissions).
    Keys,
    /// Like [`Self::Keys`], but a stale auth state suffices if the keyspace
    /// [allows it](crate::RequiredPermissions::serves_unconfirmed).
    CrdtKeys,
    /// Only other nodes, on the peer listener.
    Nodes,
}

/// The category of a request, which decides the audit level at which it is logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditVerb {
    /// Changes nothing.
    Read,
    /// Changes keys.
    Write,
    /// Changes the cluster or its users.
    Admin,
    /// Contains a password.
    Login,
}

/// The rule of a method.
#[derive(Debug)]
pub struct AccessRule {
    /// The request path, such as `/quorate.v1.Kv/Get`.
    pub path: &'static str,
    name: &'static str,
    /// Who may call it.
    pub access: Access,
    /// Its audit category.
    pub verb: AuditVerb,
}

/// Expands to the rules of the client API, from its method table, and of all other services.
macro_rules! rules {
    ($(($service:ident, $_class:ident, $verb:ident, $access:expr) {
        $($method:ident: $_function:ident($_request:ident) -> $_response:ident;)+
    })+) => {
        rules! {
            @list
            $(concat!("quorate.v1.", stringify!($service)), $verb, $access => $($method)|+;)+
            "grpc.health.v1.Health", Read, Everyone => Check | Watch;
            "grpc.reflection.v1.ServerReflection", Read, AllowStale(Discover)
                => ServerReflectionInfo;
            "grpc.reflection.v1alpha.ServerReflection", Read, AllowStale(Discover)
                => ServerReflectionInfo;
            "quorate.raft.v1.Peer", Admin, Nodes => Ask | Link | Snapshot;
            "quorate.raft.v1.Shape", Admin, Nodes
                => Survey | Reshape | Order | Audit | Outvote | Seal | FindSplitKey | Assess
                    | FetchValues | RequestSnapshot;
            "quorate.raft.v1.Records", Admin, Nodes => ReadRecord | SwapRecord | ConfirmAuth;
            "quorate.raft.v1.Data", Admin, Nodes
                => PrepareShard | ResolveShard | GetOutcome | ListIntents | CloseTime
                    | ReleaseBarrier | ImportShard | ConfirmMode;
            "quorate.raft.v1.Changes", Admin, Nodes => ReadChanges;
            "quorate.raft.v1.LeaseShards", Admin, Nodes => CallShard;
            "quorate.raft.v1.EtcdShard", Admin, Nodes
                => ReadEtcd | WriteEtcd | GetEtcdUrl | HoldEtcdHistory;
            "quorate.raft.v1.Journal", Admin, Nodes
                => Exchange | GetHeads | TransferRights | ProposeCrdt;
        }
    };
    (@list $($service:expr, $verb:ident, $access:expr => $($method:ident)|+;)+) => {
        &[$($(AccessRule {
            path: concat!("/", $service, "/", stringify!($method)),
            name: stringify!($method),
            access: $access,
            verb: AuditVerb::$verb,
        },)+)+]
    };
}

/// The rules of the client and peer listeners. Those of the client API come first, in the order
/// of [`Method`].
pub static RULES: &[AccessRule] = {
    use Access::{AllowStale, CrdtKeys, Everyone, Keys, Nodes, Password, Right};
    use quorate_proto::v1::Right::{Backup, Cluster, Discover, Monitor, Security};
    quorate_proto::methods!(all => rules)
};

macro_rules! etcd_rules {
    ($($method:ident ($_class:ident, $verb:ident, $access:expr) $path:literal $_types:tt;)+) => {
        &[$(AccessRule {
            path: concat!("/", $path),
            name: stringify!($method),
            access: $access,
            verb: AuditVerb::$verb,
        },)+]
    };
}

/// The rules of the etcd API, whose methods are the last of [`Method`].
static ETCD_RULES: &[AccessRule] = {
    use Access::{AllowStale, Keys, Password, Right};
    use quorate_proto::v1::Right::{Cluster, Discover, Security};
    quorate_proto::etcd_methods!(etcd_rules)
};

impl AccessRule {
    /// Returns the rule of a method of the client API or the etcd API.
    #[must_use]
    pub fn of(method: Method) -> &'static AccessRule {
        match (method as usize).checked_sub(Method::ALL.len() - ETCD_RULES.len()) {
            Some(position) => &ETCD_RULES[position],
            None => &RULES[method as usize],
        }
    }

    /// The rule in [`RULES`] with this path.
    #[must_use]
    pub fn of_path(path: &str) -> Option<&'static AccessRule> {
        RULES.iter().find(|rule| rule.path == path)
    }

    /// The name of the method, such as `Get`.
    #[must_use]
    pub fn method(&self) -> &'static str {
        self.name
    }
}
