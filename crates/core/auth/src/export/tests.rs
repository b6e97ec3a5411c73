use quorate_proto::v1::{Grant, PasswordHash, PrincipalLimits, Right};

use super::*;
use crate::password::MEMORY_KIB;

type Edit = fn(&mut AuthExport);

fn request(on_conflict: AuthConflict, edit: Edit) -> ImportAuthRequest {
    let (salt, hash) = (vec![1; 16].into(), vec![2; 32].into());
    let expires = Some(SystemTime::UNIX_EPOCH.into());
    let mut content = AuthExport {
        users: vec![User {
            name: "ada".into(),
            roles: vec!["shop".into()],
            password: Some(PasswordHash { memory_kib: MEMORY_KIB, passes: 2, salt, hash }),
            tokens: vec![StaticToken { name: "job".into(), expires, digest: vec![3; 32].into() }],
            ..User::default()
        }],
        roles: vec![Role { name: "shop".into(), grants: vec![Grant::of(Right::Read)] }],
        limits: Some(PrincipalLimits { in_flight: 9, ..PrincipalLimits::default() }),
    };
    edit(&mut content);
    ImportAuthRequest {
        content: Some(content),
        on_conflict: on_conflict.into(),
        ..Default::default()
    }
}

#[test]
fn an_import_changes_existing_entries_only_on_request() {
    let (mut state, first) = (AuthState::default(), request(AuthConflict::Unspecified, |_| {}));
    let all = ["role shop", "user ada", "default limits"];
    assert_eq!(import(&mut state, &first).unwrap().added, all);
    assert_eq!(Some(export(state.clone())), first.content);
    let before = state.clone();
    assert_eq!(import(&mut state, &first).unwrap().unchanged, 3);

    let other = |on_conflict| {
        request(on_conflict, |it| {
            it.users[0].password = None;
            it.roles[0].grants.clear();
            it.limits = Some(PrincipalLimits::default());
        })
    };
    let refused = import(&mut state.clone(), &other(AuthConflict::Unspecified)).unwrap_err();
    assert!(refused.message.ends_with(&all.join(", ")), "{refused:?}");
    assert_eq!(import(&mut state, &other(AuthConflict::Keep)).unwrap().kept, all);
    assert_eq!(state, before);
    assert_eq!(import(&mut state, &other(AuthConflict::Replace)).unwrap().replaced, all);
    assert_eq!((state.users[0].tag.len(), &state.users[0].tag), (16, &before.users[0].tag));
    assert_eq!(Some(export(state)), other(AuthConflict::Replace).content);
}

#[test]
fn malformed_content_is_rejected() {
    fn password(content: &mut AuthExport) -> &mut PasswordHash {
        content.users[0].password.as_mut().unwrap()
    }
    let cases: [(Edit, &str); 12] = [
        (|it| password(it).memory_kib = u32::MAX, "user ada: a password hash must have"),
        (|it| password(it).passes = 0, "not 19456 and 0"),
        (|it| password(it).hash.clear(), "not 16 and 0"),
        (|it| it.users[0].name = "jwt:\n".into(), r#"not "jwt:\n""#),
        (|it| it.users[0].tokens[0].digest.clear(), "token job needs"),
        (|it| it.users[0].tokens[0].expires.as_mut().unwrap().seconds = 1 << 40, "9999"),
        (|it| it.users.push(it.users[0].clone()), "user ada is listed twice"),
        (|it| it.users.push(User { name: "bob".into(), ..it.users[0].clone() }), "same hash"),
        (|it| it.roles.clear(), r#"no role "shop""#),
        (|it| it.roles[0].name = ROOT.into(), "role root already exists"),
        (|it| it.roles[0].grants[0].right = 99, "role shop: unknown right 99"),
        (
            |it| {
                it.roles[0].grants =
                    (0..200).map(|n| Grant::of_key(Right::Read, &[n; 4_000])).collect();
            },
            "the limit is 1130496",
        ),
    ];
    for (edit, expected) in cases {
        let result = import(&mut AuthState::default(), &request(AuthConflict::Replace, edit));
        let message = result.unwrap_err().message;
        assert!(message.contains(expected), "{message}");
    }
}
