//! The permissions of leases and locks. Who owns a lease is stored with it, and checked there.

use quorate_proto::v1 as wire;

use super::{KeyspaceUse, RequiredPermission, RequiredPermissions, require_key};

macro_rules! lease_requests {
    ($($($request:ident)|+ => |$it:ident| $about:expr;)+) => {$($(
        impl RequiredPermissions for wire::$request {
            fn keyspace(&self) -> &str {
                &self.keyspace
            }

            fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
                each(RequiredPermission::Keyspace(KeyspaceUse::Leases));
            }

            fn audit_description(&self) -> Option<String> {
                let $it = self;
                $about
            }
        }
    )+)+};
}

lease_requests! {
    GrantLeaseRequest => |it| it.ttl.map(|ttl| format!("ttl {} s", ttl.seconds));
    RevokeLeaseRequest | GetLeaseRequest => |it| Some(format!("lease {}", it.id));
    ListLeasesRequest => |_it| None;
}

impl RequiredPermissions for wire::KeepAliveRequest {
    fn keyspace(&self) -> &str {
        &self.keyspace
    }

    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        each(RequiredPermission::Keyspace(KeyspaceUse::Leases));
    }

    fn is_renewal(&self) -> bool {
        true
    }

    fn audit_description(&self) -> Option<String> {
        Some(match &self.ids[..] {
            [id] => format!("lease {id}"),
            ids => format!("{} leases", ids.len()),
        })
    }
}

/// The response shows the holder and its value.
impl RequiredPermissions for wire::AcquireLockRequest {
    fn keyspace(&self) -> &str {
        &self.keyspace
    }

    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        require_key(&self.key, true, true, each);
    }

    fn is_long_lived(&self) -> bool {
        self.wait.is_some_and(|wait| wait != Default::default())
    }

    fn audit_description(&self) -> Option<String> {
        Some(format!("lease {}", self.lease_id))
    }
}

/// A release is a conditional delete.
impl RequiredPermissions for wire::ReleaseLockRequest {
    fn keyspace(&self) -> &str {
        &self.keyspace
    }

    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        require_key(&self.key, true, true, each);
    }

    fn audit_description(&self) -> Option<String> {
        Some(format!("fence {}", self.fence))
    }
}

impl RequiredPermissions for wire::ObserveLockRequest {
    fn keyspace(&self) -> &str {
        &self.keyspace
    }

    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        each(RequiredPermission::Key(wire::Right::Read, &self.key));
    }

    fn is_long_lived(&self) -> bool {
        self.wait.is_some_and(|wait| wait != Default::default())
    }
}
