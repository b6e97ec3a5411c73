//! Administration of an auth state that is at a size limit.

use super::*;

/// Changes the role `app` as the service does. A failure leaves the state unchanged.
fn change_as(state: &mut AuthState, user: &str, revoke: bool, grant: Grant) -> Result<(), Failure> {
    let request = ChangeGrantRequest {
        role: "app".into(),
        grants: vec![grant],
        revoke,
        ..Default::default()
    };
    let caller =
        Authorizer::default().reauthorize(state, &certified(user), Right::Discover, &request)?;
    let mut edited = state.clone();
    change::grant(&mut edited, &request, caller.as_deref())?;
    change::finalize(&mut edited, SystemTime::now())?;
    *state = edited;
    Ok(())
}

/// Grants or revokes single keys under `b/x` until not even a short one fits.
fn fill(state: &mut AuthState, user: &str, revoke: bool) {
    let right = if revoke { Right::Read } else { Right::Watch };
    for width in [4_000, 200, 2] {
        let refused = (0..1_000).find_map(|number| {
            let key = format!("b/x{number:0width$}");
            change_as(state, user, revoke, Grant::of_key(right, key.as_bytes())).err()
        });
        assert_eq!(refused.unwrap().reason(), Reason::TooLarge);
    }
}

fn add_bob(roles: Vec<String>) -> Change {
    Change::AddUser(AddUser { user: "bob".into(), roles, ..Default::default() })
}

#[test]
fn a_prefix_admin_leaves_capacity_for_root_and_other_admins() {
    for by_revoking in [false, true] {
        let mut state = state();
        let grants = vec![Grant::of_prefix(Right::Admin, b"c/")];
        state.roles.push(Role { name: "other".into(), grants });
        fill(&mut state, "ada", by_revoking);
        edit(&mut state, &add_bob(vec!["other".into()])).unwrap();
        change_as(&mut state, "root", true, Grant::of_prefix(Right::Read, b"r/secret/")).unwrap();
        change_as(&mut state, "bob", false, Grant::of_prefix(Right::Read, b"c/shared/")).unwrap();
    }
}

#[test]
fn a_full_state_still_takes_revocations_limits_and_signing_keys() {
    let mut state = state();
    fill(&mut state, "root", false);
    change_as(&mut state, "root", true, Grant::of_prefix(Right::Read, b"r/secret/")).unwrap();
    let limits = Some(PrincipalLimits { requests_per_second: 1, ..Default::default() });
    edit(&mut state, &Change::SetLimits(SetLimits { user: "ada".into(), limits })).unwrap();
    change::finalize(&mut state, SystemTime::now() + 25 * HOUR).unwrap();
    let refused = edit(&mut state.clone(), &add_bob(Vec::new())).unwrap_err();
    assert_eq!((refused.reason(), refused.limit), (Reason::TooLarge, 1 << 20));
    assert!(refused.message.contains("the largest role, app,"), "{refused:?}");

    // Revocations are bounded too, but any admin can still shrink the state.
    fill(&mut state, "root", true);
    change_as(&mut state, "ada", true, Grant::of_key(Right::Watch, b"b/x00")).unwrap();
    change_as(&mut state, "ada", true, Grant::of_prefix(Right::Watch, b"b/x")).unwrap();
    edit(&mut state, &add_bob(Vec::new())).unwrap();
}
