//! Serving CRDT keyspaces without a lease on the auth state.

use super::*;

/// A write of this key, in a keyspace that has `serve_unconfirmed` or not.
struct Write(&'static str, bool);

impl RequiredPermissions for Write {
    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        each(RequiredPermission::Key(Right::Write, self.0.as_bytes()));
    }

    fn serves_unconfirmed(&self) -> bool {
        self.1
    }
}

#[test]
fn only_the_lease_is_waived_and_only_for_a_keyspace_that_allows_it() {
    use AuthMode::{Enabled, Enabling};
    use Reason::{AuthUnconfirmed, PermissionDenied, Unauthenticated};
    for (mode, user, method, request, expected) in [
        (Enabled, "ada", "Update", Write("w/1", true), None),
        (Enabled, "ada", "Update", Write("w/1", false), Some(AuthUnconfirmed)),
        (Enabled, "ada", "Update", Write("r/1", true), Some(PermissionDenied)),
        (Enabled, "eve", "Update", Write("w/1", true), Some(Unauthenticated)),
        (Enabled, "ada", "Put", Write("w/1", true), Some(AuthUnconfirmed)),
        (Enabled, "root", "ReclaimRights", Write("w/1", true), Some(AuthUnconfirmed)),
        (Enabling, "eve", "Update", Write("w/1", true), Some(AuthUnconfirmed)),
    ] {
        let state = Some(AuthState { mode: mode.into(), ..state() });
        let guard = Authorizer::new(AuthorizerConfig { state, ..AuthorizerConfig::default() });
        let reason = ask(&guard, &certified(user), method, &request).err().map(|it| it.reason());
        assert_eq!(reason, expected, "{mode:?}, {user}, {method}");
    }
}
