//! Remembers the grants of a role as they were given.
//!
//! A role's ranges merge where they touch. etcd keeps each permission apart, so that revoking one
//! leaves the keys that another covers. For its API, the state also has the unmerged grants.

use quorate_proto::v1::{AuthState, ChangeGrantRequest, Grant, Role};

use crate::rights::Rights;

/// Returns the grants of a role as they were given, or `None` if there is no such role.
#[must_use]
pub fn grants<'s>(state: &'s AuthState, name: &str) -> Option<&'s [Grant]> {
    let separate = state.separate_grants.iter().filter(|it| !it.grants.is_empty());
    separate.chain(&state.roles).find(|it| it.name == name).map(|it| &it.grants[..])
}

/// Returns whether a role keeps its grants apart.
pub(crate) fn is_kept(state: &AuthState, name: &str) -> bool {
    state.separate_grants.iter().any(|it| it.name == name)
}

/// Remembers the grants whose union a role has, and keeps its future ones apart too.
pub(crate) fn set(state: &mut AuthState, name: &str, given: Vec<Grant>) {
    let mut entry = Role { name: name.to_owned(), grants: sorted(given) };
    state.separate_grants.retain(|it| it.name != name);
    if trim(&mut entry, &state.roles) {
        state.separate_grants.push(entry);
    }
}

/// Returns the grants that a change of the native API will leave, if its role keeps them apart. A
/// revocation takes its keys from every grant.
pub(crate) fn after(state: &AuthState, request: &ChangeGrantRequest) -> Option<Vec<Grant>> {
    let had = grants(state, &request.role).filter(|_| is_kept(state, &request.role))?;
    let had = had.iter().cloned();
    let named = request.grants.iter().map(|grant| grant.clone().in_keyspace(&grant.keyspace));
    Some(if request.revoke {
        let taken = Rights::of(named);
        had.flat_map(|grant| Rights::of([grant]).without(&taken).grants().to_vec()).collect()
    } else {
        had.chain(named).collect()
    })
}

/// Forgets the grants of roles that were removed or replaced.
pub(crate) fn prune(state: &mut AuthState) {
    let AuthState { roles, separate_grants, .. } = state;
    separate_grants.retain_mut(|entry| trim(entry, roles));
}

/// Empties an entry that repeats or contradicts its role. Returns whether the role exists.
fn trim(entry: &mut Role, roles: &[Role]) -> bool {
    let Some(role) = roles.iter().find(|role| role.name == entry.name) else { return false };
    if role.grants == entry.grants || role.grants != Rights::of(entry.grants.clone()).grants() {
        entry.grants.clear();
    }
    true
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

    use quorate_proto::v1::change_auth_request::Change;
    use quorate_proto::v1::{ImportAuthRequest, Right};

    use super::*;
    use crate::{change, export};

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
        assert_eq!(state(&["ab", "b"]).separate_grants[0].grants, []);
    }

    #[test]
    fn grants_stay_apart_beside_a_native_one_and_through_an_export() {
        let (mut source, mut target) = (state(&["a"]), AuthState::default());
        let request =
            ChangeGrantRequest { role: "app".into(), grants: read("b"), ..Default::default() };
        change::grant(&mut source, &request, None).unwrap();
        assert_eq!(source, state(&["a", "b"]));
        let content = Some(export::export(source.clone()));
        export::import(&mut target, &ImportAuthRequest { content, ..Default::default() }).unwrap();
        assert_eq!(target, source);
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
