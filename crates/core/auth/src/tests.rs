//! Authentication and authorization with each kind of credential.

mod capacity;
mod corpus;
mod history;
mod providers;
mod transactions;
mod unconfirmed;

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use proptest::prelude::*;
use quorate_proto::raft::v1::CommandOperation;
use quorate_proto::raft::v1::command_operation::Kind;
use quorate_proto::v1::change_auth_request::Change;
use quorate_proto::v1::*;
use quorate_tls::{CertIdentity, TlsStatus};
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde_json::{Value, json};

use super::password::PasswordHasher;
use super::policy::Policy;
use super::*;

const HOUR: Duration = Duration::from_secs(3_600);

fn edit(state: &mut AuthState, change: &Change) -> Result<String, Failure> {
    let token = change::apply(state, change, None, SystemTime::now())?;
    change::finalize(state, SystemTime::now()).map(|()| token)
}

/// `root`, and `ada` who reads `r/`, writes `w/`, does both with `b/`, and administers `b/x`.
fn state() -> AuthState {
    let mut state = AuthState::default();
    edit(&mut state, &Change::AddRole("app".into())).unwrap();
    let rights = [(Right::Read, "r/"), (Right::Write, "w/"), (Right::Admin, "b/x")];
    let rights = rights.into_iter().chain([(Right::Read, "b/"), (Right::Write, "b/")]);
    let grants = rights.map(|(right, prefix)| Grant::of_prefix(right, prefix.as_bytes())).collect();
    let request = ChangeGrantRequest { role: "app".into(), grants, ..Default::default() };
    change::grant(&mut state, &request, None).unwrap();
    for (user, role) in [("root", "root"), ("ada", "app")] {
        let user = AddUser { user: user.into(), roles: vec![role.into()], ..Default::default() };
        edit(&mut state, &Change::AddUser(user)).unwrap();
    }
    AuthState { mode: AuthMode::Enabled.into(), ..state }
}

fn guard(state: AuthState, jwt: Option<JwtValidator>) -> Authorizer {
    let parts =
        AuthorizerConfig { state: Some(state), lease: HOUR, jwt, ..AuthorizerConfig::default() };
    let mut guard = Authorizer::new(parts);
    guard.passwords = PasswordHasher::new(64);
    guard.renew_lease(Instant::now());
    guard
}

fn certified(user: &str) -> Caller {
    Caller { tls_status: TlsStatus::Verified(CertIdentity::User(user.into())), ..Caller::default() }
}

fn bearer(token: &str) -> Caller {
    Caller { token: Some(token.into()), ..Caller::default() }
}

fn ask(
    guard: &Authorizer,
    caller: &Caller,
    method: &str,
    request: &dyn RequiredPermissions,
) -> Result<(), Failure> {
    let rule = RULES.iter().find(|rule| rule.method() == method).unwrap();
    guard.admit(AuthRequest { caller, rule, request, request_id: "", map_epoch: 1 }).map(drop)
}

fn name(guard: &Authorizer, token: &str) -> Result<String, String> {
    guard.identify(&bearer(token)).map(|it| it.name.clone()).map_err(|it| it.message)
}

#[test]
fn what_shows_a_value_is_a_read_and_every_part_is_checked() {
    let guard = guard(state(), None);
    let check = |method, request: &dyn RequiredPermissions, missing: &str| {
        let said = ask(&guard, &certified("ada"), method, request).err().map(|it| it.message);
        let expected = format!("ada lacks the permission {missing} (kvctl grant)");
        assert_eq!(said, (!missing.is_empty()).then_some(expected), "{method}");
    };
    let put = |key: &'static str| CommandOperation {
        key: key.into(),
        kind: Some(Kind::Put(Default::default())),
        ..Default::default()
    };
    let (condition, unread) = (Some(Condition::default()), r#"read on the key "w/1""#);
    check("Put", &put("w/1"), "");
    check("Put", &put("r/1"), r#"write on the key "r/1""#);
    check("Put", &CommandOperation { return_previous: true, ..put("w/1") }, unread);
    check("Put", &CommandOperation { condition: condition.clone(), ..put("w/1") }, unread);
    check("Put", &CommandOperation { condition: condition.clone(), ..put("b/1") }, "");
    let of_kind = |kind| CommandOperation { kind: Some(kind), ..put("w/1") };
    let delete = of_kind(Kind::Delete(Default::default()));
    check("Delete", &delete, "");
    check("Delete", &CommandOperation { return_previous: true, ..delete }, unread);
    let expire = of_kind(Kind::Expire(Default::default()));
    check("Expire", &expire, "");
    check(
        "Expire",
        &CommandOperation { key: "r/1".into(), ..expire.clone() },
        r#"write on the key "r/1""#,
    );
    check("Expire", &CommandOperation { return_previous: true, ..expire }, unread);
    check("Increment", &of_kind(Kind::Increment(1)), unread);
    check("Batch", &of_kind(Kind::Get(Default::default())), unread);
    let keys = vec!["r/1".into(), "w/1".into()];
    check("MultiGet", &MultiGetRequest { keys, ..Default::default() }, unread);
    let scan = |start: &'static str, end: &'static str| ScanRequest {
        start: start.into(),
        end: end.into(),
        ..Default::default()
    };
    check("Scan", &ScanRequest { prefix: "r/".into(), ..Default::default() }, "");
    check("Scan", &scan("r/a", "r0"), "");
    check("Scan", &scan("r/a", "r1"), r#"read on the keys from "r/a" to "r1""#);
    check("Scan", &scan("b/", "r0"), r#"read on the keys from "b/" to "r0""#);
    check("Scan", &scan("", ""), "read on all keys");
    let grant = |grant| ChangeGrantRequest { grants: vec![grant], ..Default::default() };
    check("ChangeGrant", &grant(Grant::of_prefix(Right::Read, b"b/x/")), "");
    let beyond = Grant::of_prefix(Right::Read, b"b/");
    check("ChangeGrant", &grant(beyond), r#"admin on the prefix "b/""#);
    check("ChangeGrant", &grant(Grant::of(Right::Backup)), "security");
    check("GetMap", &(), "");
    check("GetStatus", &(), "monitor");
    check("AddNode", &(), "cluster");
}

#[test]
fn without_a_lease_a_node_shows_its_facts_and_nothing_else() {
    let guard =
        Authorizer::new(AuthorizerConfig { state: Some(state()), ..AuthorizerConfig::default() });
    let reason =
        |user, method| ask(&guard, &certified(user), method, &()).map_err(|it| it.reason());
    assert_eq!(reason("root", "Get"), Err(Reason::AuthUnconfirmed));
    assert_eq!(reason("root", "Login"), Err(Reason::AuthUnconfirmed));
    assert_eq!(reason("root", "GetStatus"), Ok(()));
    assert_eq!(reason("ada", "GetStatus"), Err(Reason::PermissionDenied));
    guard.renew_lease(Instant::now() - Duration::from_secs(10));
    assert_eq!(reason("root", "Get"), Err(Reason::AuthUnconfirmed), "it counts from the question");
    guard.renew_lease(Instant::now());
    assert_eq!(reason("root", "Get"), Ok(()));

    let joined = Authorizer::new(AuthorizerConfig { state: None, ..AuthorizerConfig::default() });
    for method in ["Get", "GetMap"] {
        let refused = ask(&joined, &Caller::default(), method, &()).unwrap_err();
        assert_eq!(refused.reason(), Reason::Starting);
    }
}

#[test]
fn a_change_is_checked_by_the_state_that_it_is_made_to() {
    let (guard, mut newer) = (guard(state(), None), state());
    let check =
        |state: &_| guard.reauthorize(state, &certified("root"), Right::Security, &()).map(drop);
    assert_eq!(check(&newer), Ok(()));
    newer.users[1].roles.clear();
    assert_eq!(check(&newer).unwrap_err().reason(), Reason::PermissionDenied);
}

#[test]
fn without_client_certificates_other_machines_wait_until_auth_is_enabled() {
    let guard = Authorizer::new(AuthorizerConfig {
        is_local_until_enabled: true,
        ..AuthorizerConfig::default()
    });
    let from = |address: &str| Caller { address: address.parse().ok(), ..Caller::default() };
    assert_eq!(ask(&guard, &from("::ffff:127.0.0.1"), "ChangeAuth", &()), Ok(()));
    let refused = ask(&guard, &from("192.0.2.1"), "ChangeAuth", &()).unwrap_err();
    assert!(refused.message.contains("only its own machine"), "{refused:?}");
    guard.install_state(state());
    guard.renew_lease(Instant::now());
    assert_eq!(ask(&guard, &from("192.0.2.1"), "Login", &()), Ok(()));
}

#[test]
fn each_kind_of_refusal_is_counted() {
    let mut state = state();
    state.limits = Some(PrincipalLimits { requests_per_second: 1, ..Default::default() });
    let parts = AuthorizerConfig { state: Some(state), lease: HOUR, ..AuthorizerConfig::default() };
    let (metrics, guard) = (parts.metrics.clone(), Authorizer::new(parts));
    let asked = |user, method| ask(&guard, &certified(user), method, &()).is_ok();
    assert!(!asked("ada", "Get"));
    guard.renew_lease(Instant::now());
    assert!(!asked("eve", "Get") && !asked("ada", "AddNode"));
    while asked("ada", "Get") {}
    assert!(asked("root", "Get"), "each has a bucket of its own");
    let AuthMetrics { auth_unconfirmed, auth_unauthenticated, auth_denied, auth_limited, .. } =
        metrics;
    let counts = [auth_unconfirmed, auth_unauthenticated, auth_denied, auth_limited];
    assert_eq!(counts.map(|counter| counter.get()), [1; 4]);
}

#[tokio::test]
async fn the_right_password_logs_in_at_will_but_is_changed_only_slowly() {
    let (mut state, guard, caller) = (state(), guard(state(), None), Caller::default());
    state.users[0].password = Some(guard.hash_password("correct horse").await.unwrap());
    guard.install_state(state);
    for _ in 0..20 {
        guard.verify_password(&caller, "ada", "correct horse").await.unwrap();
    }
    for _ in 0..100 {
        if let Err(refused) = guard.verify_password_throttled(&caller, "ada", "correct horse").await
        {
            return assert_eq!(refused.reason(), Reason::Overloaded);
        }
    }
    panic!("a hundred changes were let in");
}

#[tokio::test]
async fn a_login_lasts_until_its_end_its_password_or_its_key() {
    let (mut state, guard, now) = (state(), guard(state(), None), SystemTime::now());
    state.users[0].password = Some(guard.hash_password("correct horse").await.unwrap());
    guard.install_state(state.clone());
    let login =
        async |user, password| guard.verify_password(&Caller::default(), user, password).await;
    let wrong = login("ada", "battery staple").await.unwrap_err();
    assert_eq!(login("eve", "correct horse").await, Err(wrong.clone()));
    assert_eq!(login("root", "").await, Err(wrong), "it has no password");
    let ada = login("ada", "correct horse").await.unwrap();
    let token = guard.issue_token(&ada, HOUR).unwrap();
    assert_eq!(name(&guard, &token), Ok("ada".into()));
    assert!(name(&guard, &token.replace(".ada", ".root")).is_err());
    assert!(name(&guard, &token.replacen(".1", ".2", 1)).is_err(), "its end is signed");
    let by = |state: &AuthState, now| {
        Policy::new(Arc::new(state.clone()), Arc::default()).of_token(&token, None, now).is_ok()
    };
    assert!(!by(&state, now + 2 * HOUR));
    let mut changed = state.clone();
    changed.users[0].password = Some(guard.hash_password("correct horse").await.unwrap());
    assert!(!by(&changed, now));
    let mut rotated = state.clone();
    edit(&mut rotated, &Change::RotateKey(RotateKey {})).unwrap();
    assert!(!by(&rotated, now));
    change::finalize(&mut state, now + 25 * HOUR).unwrap();
    assert!(by(&state, now) && state.keys.len() == 2, "the key before the newest counts");
    change::finalize(&mut state, now + 50 * HOUR).unwrap();
    assert!(!by(&state, now));
}

#[test]
fn the_last_administrator_stays_and_no_secret_is_shown() {
    let remove = vec!["root".to_owned()];
    let roles = Change::ChangeRoles(ChangeRoles { user: "root".into(), add: vec![], remove });
    for change in [roles, Change::RemoveUser("root".into())] {
        assert_eq!(edit(&mut state(), &change).unwrap_err().reason(), Reason::ChangeRefused);
    }
    let alone = edit(&mut AuthState::default(), &Change::Enable(true)).unwrap_err();
    assert_eq!(alone.reason(), Reason::ChangeRefused);
    let (mut state, ttl) = (state(), HOUR.try_into().ok());
    let new = ChangeToken { user: "ada".into(), name: "job".into(), ttl };
    edit(&mut state, &Change::CreateToken(new)).unwrap();
    let kept = PasswordHash { salt: "salt".into(), hash: "hash".into(), ..Default::default() };
    state.users[0].password = Some(kept);
    let shown = change::without_secrets(state);
    assert_eq!(shown.users[0].password, Some(PasswordHash::default()));
    assert!(shown.keys[0].secret.is_empty() && shown.users[0].tokens[0].digest.is_empty());
}

#[test]
fn administrative_requests_are_described_in_plain_text() {
    let check = |request: &dyn RequiredPermissions, expected| {
        assert_eq!(request.audit_description().unwrap(), expected);
    };
    let remove =
        RemoveNodeRequest { node_id: 3, even_so: true, dry_run: true, ..Default::default() };
    check(&remove, "node 3, forced, dry run");
    let labels = [("zone".to_owned(), "a".to_owned())].into();
    check(
        &LabelNodeRequest { node_id: 2, labels, ..Default::default() },
        "node 2, labels [zone=a]",
    );
    check(&SetBalanceRequest { order: 2, ..Default::default() }, "balance off");
    let unset = SetSettingRequest { name: "move-rate".into(), ..Default::default() };
    check(&unset, "unset move-rate");
    check(&SetSettingRequest { value: Some("1GiB".into()), ..unset }, "set move-rate to 1GiB");
    let duration = Duration::from_secs(90).try_into().ok();
    check(&MaintainNodeRequest { node_id: 4, duration, ..Default::default() }, "node 4 for 90 s");
    check(&MaintainNodeRequest { node_id: 4, end: true, ..Default::default() }, "node 4, end");
    let limits = Some(PrincipalLimits { requests_per_second: 5, ..Default::default() });
    let change = Some(Change::SetLimits(SetLimits { user: "ada".into(), limits }));
    check(
        &ChangeAuthRequest { change, ..Default::default() },
        "set the limits of ada to 5 requests/s, 0 bytes/s, 0 in flight",
    );
}

/// An identity provider with one key.
struct Provider {
    key: Ed25519KeyPair,
    file: tempfile::NamedTempFile,
}

impl Provider {
    fn new(seed: u8) -> Self {
        let key = Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap();
        let (file, x) = (tempfile::NamedTempFile::new().unwrap(), BASE64.encode(key.public_key()));
        let keys = json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "kid": "k", "x": x}]});
        std::fs::write(&file, keys.to_string()).unwrap();
        Self { key, file }
    }

    fn guard(&self) -> Authorizer {
        self.guard_with("email", "groups")
    }

    fn guard_with(&self, user_claim: &str, roles_claim: &str) -> Authorizer {
        let settings = JwtSettings {
            keys: self.file.path().to_owned(),
            issuer: "idp".into(),
            audience: "quorate".into(),
            user_claim: user_claim.into(),
            roles_claim: roles_claim.into(),
        };
        guard(state(), Some(JwtValidator::read(settings).unwrap()))
    }

    /// A valid token, but for one claim.
    fn sign(&self, algorithm: &str, claim: &str, value: Value) -> String {
        let mut claims = json!({"iss": "idp", "aud": "quorate", "exp": 4_000_000_000_u32});
        (claims["email"], claims["groups"]) = (json!("root"), json!(["app", "other"]));
        claims[claim] = value;
        let part = |part: Value| BASE64.encode(part.to_string());
        let signed = format!("{}.{}", part(json!({"alg": algorithm, "kid": "k"})), part(claims));
        let secret = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, self.key.public_key().as_ref());
        let signature = match algorithm {
            "EdDSA" => BASE64.encode(self.key.sign(signed.as_bytes())),
            "HS256" => BASE64.encode(ring::hmac::sign(&secret, signed.as_bytes())),
            _ => String::new(),
        };
        format!("{signed}.{signature}")
    }
}

#[test]
fn a_jwt_has_the_roles_of_its_claim_while_its_key_is_in_the_file() {
    let (provider, other) = (Provider::new(1), Provider::new(2));
    let (guard, token) = (provider.guard(), provider.sign("EdDSA", "sub", json!("x")));
    assert_eq!(name(&guard, &token), Ok("jwt:root".into()));
    let get = |key: &'static str| GetRequest { key: key.into(), ..Default::default() };
    assert!(ask(&guard, &bearer(&token), "Get", &get("r/1")).is_ok());
    assert!(ask(&guard, &bearer(&token), "Get", &get("x")).is_err(), "it is not the user root");
    for (token, why) in [
        (provider.sign("EdDSA", "exp", json!(1)), "has expired"),
        (provider.sign("EdDSA", "exp", json!("never")), ""),
        (provider.sign("EdDSA", "nbf", json!(3_999_999_999_u32)), "is not valid yet"),
        (provider.sign("EdDSA", "iss", json!("other")), "--jwt-issuer"),
        (provider.sign("EdDSA", "aud", json!("other")), "--jwt-audience"),
        (provider.sign("EdDSA", "aud", Value::Null), ""),
        (provider.sign("EdDSA", "email", json!(7)), "has no user"),
        (provider.sign("HS256", "sub", json!("x")), "is not signed"),
        (provider.sign("none", "sub", json!("x")), "cannot be read"),
        (other.sign("EdDSA", "sub", json!("x")), "is not signed"),
    ] {
        let said = name(&guard, &token).unwrap_err();
        assert!(said.contains(why), "{said}");
    }
    std::fs::copy(&other.file, &provider.file).unwrap();
    assert_eq!(guard.reload_jwks(), Ok(true));
    assert!(name(&guard, &token).is_err());
}

proptest! {
    #[test]
    fn no_token_with_another_character_is_valid(at: prop::sample::Index, other in "[ -~]") {
        let (provider, mut state) = (Provider::new(1), state());
        let new = ChangeToken { user: "ada".into(), name: "job".into(), ttl: HOUR.try_into().ok() };
        let fixed = edit(&mut state, &Change::CreateToken(new)).unwrap();
        state.users[0].password = Some(PasswordHash::default());
        let guard = provider.guard();
        guard.install_state(state.clone());
        let login = guard.issue_token(&state.users[0], HOUR).unwrap();
        for token in [fixed, login, provider.sign("EdDSA", "sub", json!("x"))] {
            prop_assert!(name(&guard, &token).is_ok());
            let (mut forged, at) = (token.clone(), at.index(token.len()));
            forged.replace_range(at..=at, &other);
            prop_assert!(forged.eq_ignore_ascii_case(&token) || name(&guard, &forged).is_err());
        }
    }
}
