//! The claims, names and key sets that identity providers produce.

use super::*;

/// An RSA public key, and a token without a `kid` for each algorithm, signed by `openssl dgst`.
fn rsa() -> Value {
    serde_json::from_str(include_str!("rsa.json")).unwrap()
}

fn with(key: &Value, member: &str, value: Value) -> Value {
    let mut key = key.clone();
    key[member] = value;
    key
}

fn verify(keys: &[&Value], token: &Value) -> Result<String, String> {
    let provider = Provider::new(1);
    std::fs::write(&provider.file, json!({"keys": keys}).to_string()).unwrap();
    name(&provider.guard(), token.as_str().unwrap())
}

fn has_a_role(guard: &Authorizer, token: &str) -> bool {
    !guard.identify(&bearer(token)).unwrap().grants().is_empty()
}

#[test]
fn claims_may_be_nested_and_have_dots_in_their_names() {
    let provider = Provider::new(1);
    for (path, claim, value, expected) in [
        ("realm_access.roles", "realm_access", json!({"roles": ["other", "app"]}), true),
        ("access.my.app.roles", "access", json!({"my.app": {"roles": ["app"]}}), true),
        ("kubernetes.io.namespace", "kubernetes.io", json!({"namespace": "app"}), true),
        ("https://example.com/roles", "https://example.com/roles", json!(["app"]), true),
        ("a.b.c", "a", json!({"b.c": "other", "b": {"c": "app"}}), false),
        ("realm_access.roles", "realm_access", json!(["app"]), false),
        ("realm_access", "realm_access", json!({"roles": ["app"]}), false),
    ] {
        let token = provider.sign("EdDSA", claim, value);
        assert_eq!(has_a_role(&provider.guard_with("email", path), &token), expected, "{path}");
    }
    let token = provider.sign("EdDSA", "kubernetes.io", json!({"pod": {"name": "web"}}));
    let guard = provider.guard_with("kubernetes.io.pod.name", "groups");
    assert_eq!(name(&guard, &token), Ok("jwt:web".into()));
}

#[test]
fn a_service_account_gets_the_role_named_after_it() {
    let provider = Provider::new(1);
    let guard = provider.guard_with("sub", "sub");
    let longest = format!("system:serviceaccount:{}:{}", "n".repeat(63), "a".repeat(253));
    for subject in ["system:serviceaccount:shop:web", &longest, "/team/dev", "auth0|42"] {
        let mut state = state();
        edit(&mut state, &Change::AddRole(subject.into())).unwrap();
        let role = state.roles.iter_mut().find(|role| role.name == subject).unwrap();
        role.grants.push(Grant::of(Right::Read));
        guard.install_state(state);
        assert!(has_a_role(&guard, &provider.sign("EdDSA", "sub", json!(subject))));
    }
    let too_long = "a".repeat(513);
    for role in ["a b", "a,b", "a\n", &too_long] {
        assert!(edit(&mut state(), &Change::AddRole(role.into())).is_err(), "{role}");
    }
    let error = name(&guard, &provider.sign("EdDSA", "sub", json!(too_long))).unwrap_err();
    assert!(error.contains("the limit is 512 bytes"), "{error}");
    // This user would share the quota and the audit identity of a JWT subject.
    let user = AddUser { user: "jwt:ada".into(), ..Default::default() };
    assert!(edit(&mut state(), &Change::AddUser(user)).is_err());
}

#[test]
fn every_rsa_algorithm_is_accepted() {
    let rsa = rsa();
    for (algorithm, token) in rsa["tokens"].as_object().unwrap() {
        assert_eq!(verify(&[&rsa["key"]], token), Ok("jwt:ada".into()), "{algorithm}");
    }
}

#[test]
fn a_key_verifies_only_for_its_use_and_algorithm() {
    let rsa = rsa();
    let token = &rsa["tokens"]["RS256"];
    for (member, allows, forbids) in [
        ("use", json!("sig"), json!("enc")),
        ("key_ops", json!(["verify"]), json!(["encrypt"])),
        ("alg", json!("RS256"), json!("PS256")),
        ("alg", json!("RS256"), json!("RSA-OAEP-512")),
    ] {
        let [allows, forbids] = [allows, forbids].map(|value| with(&rsa["key"], member, value));
        let error = verify(&[&forbids], token).unwrap_err();
        assert!(error.contains(&format!("`{member}`")), "{error}");
        assert_eq!(verify(&[&forbids, &allows], token), Ok("jwt:ada".into()));
        assert!(verify(&[&allows, &allows], token).unwrap_err().contains("has no `kid`"));
    }
}

#[test]
fn an_unsuitable_key_does_not_hide_another_with_the_same_id() {
    let provider = Provider::new(1);
    let set: Value = serde_json::from_slice(&std::fs::read(&provider.file).unwrap()).unwrap();
    let other = with(&rsa()["key"], "kid", json!("k"));
    let token = json!(provider.sign("EdDSA", "sub", json!("x")));
    assert_eq!(verify(&[&other, &set["keys"][0]], &token), Ok("jwt:root".into()));
}

#[test]
fn errors_escape_control_characters_in_a_subject() {
    let (provider, mut state) = (Provider::new(1), state());
    state.limits = Some(PrincipalLimits { requests_per_second: 1, ..Default::default() });
    let guard = provider.guard();
    guard.install_state(state);
    let caller = bearer(&provider.sign("EdDSA", "email", json!("é\x1b[2J\n\u{9b}\u{202e}")));
    let denied = ask(&guard, &caller, "AddNode", &()).unwrap_err();
    let limited = (0..1_000).find_map(|_| ask(&guard, &caller, "Get", &()).err()).unwrap();
    for Failure { message, .. } in [denied, limited] {
        assert!(message.starts_with(r"jwt:é\u001b[2J\u000a\u009b\u202e "), "{message:?}");
    }
}
