//! Compares the permissions that a request requires with those of its principal.

use quorate_proto::escape;
use quorate_proto::v1::{Failure, Grant, Reason, Right};

use crate::needs::{KeyspaceUse, RequiredPermission, RequiredPermissions};
use crate::policy::Principal;

pub(crate) fn require_all(
    principal: &Principal,
    right: Right,
    request: &dyn RequiredPermissions,
) -> Result<(), Failure> {
    let mut allowed = Ok(());
    request.for_each_permission(&mut |permission| {
        if allowed.is_ok() {
            allowed = match permission {
                RequiredPermission::Key(right, key) => {
                    require_key(principal, right, request.keyspace(), key)
                }
                RequiredPermission::Range(range) => require(principal, &range),
                RequiredPermission::Keyspace(usage) => {
                    require_use(principal, request.keyspace(), usage)
                }
                RequiredPermission::Anchor(key) => {
                    require_anchor(principal, request.keyspace(), key)
                }
            };
        }
    });
    allowed.and_then(|()| require(principal, &Grant::of(right)))
}

pub(crate) fn require(principal: &Principal, range: &Grant) -> Result<(), Failure> {
    if principal.rights.allow_range(range) { Ok(()) } else { Err(denied(principal, range)) }
}

fn require_key(
    principal: &Principal,
    right: Right,
    keyspace: &str,
    key: &[u8],
) -> Result<(), Failure> {
    if principal.rights.allow_key(right, keyspace, key) {
        return Ok(());
    }
    Err(denied(principal, &Grant::of_key(right, key).in_keyspace(keyspace)))
}

fn require_anchor(principal: &Principal, keyspace: &str, key: &[u8]) -> Result<(), Failure> {
    let rights = &principal.rights;
    if rights.allow_key(Right::Read, keyspace, key) && rights.allow_some_key(Right::Write, keyspace)
    {
        return Ok(());
    }
    require_key(principal, Right::Write, keyspace, key)
}

fn require_use(principal: &Principal, keyspace: &str, usage: KeyspaceUse) -> Result<(), Failure> {
    let on_some_key = |right| principal.rights.allow_some_key(right, keyspace);
    let (is_allowed, missing) = match usage {
        KeyspaceUse::Cut => (on_some_key(Right::Read), "read on any key of the keyspace"),
        KeyspaceUse::StrictCut => (
            principal.has(Right::Backup)
                || principal.has(Right::Cluster)
                || principal.is_granted(&Grant::of(Right::Write).in_keyspace(keyspace)),
            "backup, cluster, or write on all keys of the keyspace, which a strict cut needs",
        ),
        KeyspaceUse::Leases => (
            on_some_key(Right::Write) || principal.administers(keyspace),
            "write on any key of the keyspace",
        ),
    };
    if is_allowed { Ok(()) } else { Err(denied(principal, &missing)) }
}

/// The error never depends on stored data, so it cannot leak any.
fn denied(principal: &Principal, missing: &dyn std::fmt::Display) -> Failure {
    let name = escape::controls(&principal.name);
    let message = format!("{name} lacks the permission {missing} (kvctl grant)");
    Failure::of(Reason::PermissionDenied, message)
}
