//! The permissions of cuts, watches, leases and locks.

use quorate_proto::method::{Method, MethodRequest};

use super::*;

/// Returns whether `ada` may make a request if she has exactly these grants.
fn allows<R: MethodRequest + RequiredPermissions>(grants: &[&Grant], request: &R) -> bool {
    let mut state = state();
    state.roles[0].grants = grants.iter().copied().cloned().collect();
    ask(&guard(state, None), &certified("ada"), R::METHOD.name(), request).is_ok()
}

fn on_prefix<const N: usize>(rights: [Right; N]) -> [Grant; N] {
    rights.map(|right| Grant::of_prefix(right, b"a/"))
}

#[test]
fn a_watch_needs_both_permissions_on_its_whole_range() {
    let [read, watch] = &on_prefix([Right::Read, Right::Watch]);
    let all = WatchRequest::default;
    for (request, is_within) in [
        (WatchRequest { key: "a/1".into(), ..all() }, true),
        (WatchRequest { prefix: "a/".into(), ..all() }, true),
        (WatchRequest { start: "a/1".into(), end: "a0".into(), ..all() }, true),
        (WatchRequest { key: "a0".into(), ..all() }, false),
        (WatchRequest { prefix: "a".into(), ..all() }, false),
        (WatchRequest { start: "a/".into(), ..all() }, false),
        (WatchRequest { end: "a0".into(), ..all() }, false),
        (WatchRequest { key: "a/1".into(), keyspace: "other".into(), ..all() }, false),
        (WatchRequest { prefix: "a/".into(), keyspace: "other".into(), ..all() }, false),
        (all(), false),
    ] {
        assert_eq!(allows(&[read, watch], &request), is_within, "{request:?}");
        assert!(!allows(&[read], &request) && !allows(&[watch], &request), "{request:?}");
        assert!(allows(&[&Grant::of(Right::Backup)], &request), "{request:?}");
    }
}

#[test]
fn requests_without_keys_need_a_permission_in_their_keyspace() {
    let [read, write, admin] = on_prefix([Right::Read, Right::Write, Right::Admin]);
    for (grant, expected) in [
        (read, [true, false, false]),
        (write, [false, false, true]),
        (admin, [false; 3]),
        (Grant::of(Right::Read), [true, false, false]),
        (Grant::of(Right::Write), [false, true, true]),
        (Grant::of(Right::Write).in_keyspace("other"), [false; 3]),
        (Grant::of(Right::Backup), [true, true, false]),
        (Grant::of(Right::Cluster), [false, true, false]),
        (Grant::of(Right::Security), [false, false, true]),
    ] {
        let cuts = |strict| allows(&[&grant], &CutRequest { strict, ..Default::default() });
        let leases = allows(&[&grant], &RevokeLeaseRequest::default());
        assert_eq!([cuts(false), cuts(true), leases], expected, "{grant}");
    }
}

#[test]
fn a_lock_is_read_and_written_like_its_key() {
    let [read, write] = &on_prefix([Right::Read, Right::Write]);
    let allowed = |grants: &[&Grant], key: &'static str| {
        [
            allows(grants, &AcquireLockRequest { key: key.into(), ..Default::default() }),
            allows(grants, &ReleaseLockRequest { key: key.into(), ..Default::default() }),
            allows(grants, &ObserveLockRequest { key: key.into(), ..Default::default() }),
        ]
    };
    assert_eq!(allowed(&[read, write], "a/1"), [true; 3]);
    assert_eq!(allowed(&[read, write], "b/1"), [false; 3]);
    assert_eq!(allowed(&[read], "a/1"), [false, false, true]);
    assert_eq!(allowed(&[write], "a/1"), [false; 3]);
}

#[test]
fn a_recheck_follows_the_state_and_its_lease_and_uses_no_quota() {
    let (guard, caller, request) =
        (Authorizer::default(), certified("root"), WatchRequest::default());
    let rule = AccessRule::of(Method::Watch);
    let auth =
        AuthRequest { caller: &caller, rule, request: &request, request_id: "", map_epoch: 1 };
    let rejection = || guard.recheck(auth).err().map(|it| it.reason());
    assert_eq!(rejection(), None);

    let limits = Some(PrincipalLimits { requests_per_second: 1, ..Default::default() });
    let (mut state, changes) = (AuthState { limits, ..state() }, guard.subscribe());
    guard.install_state(state.clone());
    assert!(changes.has_changed().unwrap());
    assert_eq!(rejection(), Some(Reason::AuthUnconfirmed));
    for is_news in [true, false] {
        let changes = guard.subscribe();
        guard.renew_lease(Instant::now());
        assert_eq!(changes.has_changed().unwrap(), is_news);
    }
    assert_eq!([rejection(), rejection(), rejection()], [None; 3]);

    state.users[1].roles = vec!["app".into()];
    guard.install_state(state.clone());
    assert_eq!(rejection(), Some(Reason::PermissionDenied));
    state.users.clear();
    guard.install_state(state);
    assert_eq!(rejection(), Some(Reason::Unauthenticated));
}
