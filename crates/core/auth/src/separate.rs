//! Remembers the grants of a role as they were given.
//!
//! A role's ranges merge where they touch. etcd keeps each permission apart, so that revoking one
//! leaves the keys that another covers. For its API, the state also has the unmerged grants.

use quorate_proto::v1::{AuthState, ChangeGrantRequest, Grant, Role};

use crate::rights::Rights;

/// Returns the grants of a role as they were given, or `None` if there is no such role.
#[must_use]
pub fn grants<'s>(state: &'s AuthState, name: &str) -> Option<&'s [Grant]> {
    let mut roles = state.separate_grants.iter().chain(&state.roles);
    roles.find(|it| it.name == name).map(|it| &it.grants[..])
}

/// Remembers the grants whose union a role has.
pub(crate) fn set(state: &mut AuthState, name: &str, given: Vec<Grant>) {
    state.separate_grants.retain(|it| it.name != name);
    state.separate_grants.push(Role { name: name.to_owned(), grants: sorted(given) });
    prune(state);
}

/// Repeats a change of the native API, where a revocation takes its keys from every grant.
pub(crate) fn follow(state: &mut AuthState, request: &ChangeGrantRequest) {
    let Some(role) = state.separate_grants.iter_mut().find(|it| it.name == request.role) else {
        return;
    };
    let had = std::mem::take(&mut role.grants).into_iter();
    let named = request.grants.iter().map(|grant| grant.clone().in_keyspace(&grant.keyspace));
    role.grants = sorted(if request.revoke {
        let taken = Rights::of(named);
        had.flat_map(|grant| Rights::of([grant]).without(&taken).grants().to_vec()).collect()
    } else {
        had.chain(named).collect()
    });
}

/// Forgets the grants of roles that were removed or replaced, and those that equal their union.
pub(crate) fn prune(state: &mut AuthState) {
    let AuthState { roles, separate_grants, .. } = state;
    separate_grants.retain(|given| {
        roles.iter().find(|role| role.name == given.name).is_some_and(|role| {
            role.grants != given.grants && role.grants == Rights::of(given.grants.clone()).grants()
        })
    });
}

/// Sorts grants in the order of [`Rights`], and removes duplicates.
fn sorted(mut grants: Vec<Grant>) -> Vec<Grant> {
    grants.sort_by(|a, b| {
        (a.right, &a.keyspace, &a.start, &a.end).cmp(&(b.right, &b.keyspace, &b.start, &b.end))
    });
    grants.dedup();
    grants
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use quorate_proto::v1::Right;
    use quorate_proto::v1::change_auth_request::Change;

    use super::*;
    use crate::change;

    fn read(prefix: &str) -> Vec<Grant> {
        vec![Grant::of_prefix(Right::Read, prefix.as_bytes())]
    }

    /// The role `app`, which reads these prefixes.
    fn state(prefixes: &[&str]) -> AuthState {
        let roles = vec![Role { name: "app".into(), grants: Vec::new() }];
        let mut state = AuthState { roles, ..AuthState::default() };
        for prefix in prefixes {
            change::replace_grants(&mut state, "app", &[], &read(prefix)).unwrap();
        }
        state
    }

    #[test]
    fn a_revocation_leaves_what_other_grants_cover() {
        for (revoked, left) in [("a", ["ab", "b"]), ("ab", ["a", "b"]), ("b", ["a", "ab"])] {
            let mut found = state(&["a", "ab", "b"]);
            change::replace_grants(&mut found, "app", &read(revoked), &[]).unwrap();
            assert_eq!(found, state(&left), "{revoked}");
        }
        assert_eq!(state(&["ab", "b"]).separate_grants, []);
    }

    #[test]
    fn what_the_native_api_takes_does_not_return() {
        let mut found = state(&["a", "ab", "ac"]);
        for (prefix, revoke) in [("ac", true), ("x", false)] {
            let (role, grants) = ("app".into(), read(prefix));
            let request = ChangeGrantRequest { role, grants, revoke, ..Default::default() };
            change::grant(&mut found, &request, None).unwrap();
            change::finalize(&mut found, SystemTime::now()).unwrap();
        }
        let merged = found.roles.clone();
        assert!(grants(&found, "app").unwrap().contains(&read("ab")[0]));
        let mut removed = found.clone();
        change::replace_grants(&mut found, "app", &read("ab"), &[]).unwrap();
        assert_eq!(found.roles, merged);

        let remove = Change::RemoveRole("app".into());
        change::apply(&mut removed, &remove, None, SystemTime::now()).unwrap();
        change::finalize(&mut removed, SystemTime::now()).unwrap();
        assert_eq!(grants(&removed, "app"), None);
    }
}
