//! Fuzz targets for credentials.

use std::sync::LazyLock;
use std::time::SystemTime;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use quorate_proto::v1::change_auth_request::Change;
use quorate_proto::v1::{AddUser, AuthState, PasswordHash};
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde_json::{Value, json};

use super::auth::{Authorizer, AuthorizerConfig, Caller, JwtSettings, JwtValidator, change};

/// The key of an identity provider.
static KEY: LazyLock<Ed25519KeyPair> =
    LazyLock::new(|| Ed25519KeyPair::from_seed_unchecked(&[1; 32]).expect("a seed"));

/// Knows that provider, and the user `ada`.
static GUARD: LazyLock<Authorizer> = LazyLock::new(|| {
    let (mut state, now) = (AuthState::default(), SystemTime::now());
    let ada = Change::AddUser(AddUser { user: "ada".into(), ..AddUser::default() });
    change::apply(&mut state, &ada, Some(PasswordHash::default()), now).expect("a user");
    change::finalize(&mut state, now).expect("a signing key");
    let (file, x) = (tempfile::NamedTempFile::new(), BASE64.encode(KEY.public_key()));
    let keys = json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "kid": "k", "x": x}]});
    let file = file.expect("a file");
    std::fs::write(&file, keys.to_string()).expect("it is ours");
    let jwt = JwtValidator::read(JwtSettings {
        keys: file.path().to_owned(),
        issuer: "idp".into(),
        audience: "quorate".into(),
        user_claim: "sub".into(),
        roles_claim: "roles".into(),
    });
    let jwt = Some(jwt.expect("the keys"));
    Authorizer::new(AuthorizerConfig { state: Some(state), jwt, ..AuthorizerConfig::default() })
});

fn is_taken(token: String) -> bool {
    GUARD.identify(&Caller { token: Some(token), ..Caller::default() }).is_ok()
}

/// A bearer token of any kind, made without a key: it is refused.
pub fn token(data: &[u8]) {
    assert!(!is_taken(String::from_utf8_lossy(data).into_owned()));
}

/// A header and claims, a line each, that the provider has signed. They are taken only with its
/// algorithm and name, our audience, a user and an end.
pub fn jwt(data: &[u8]) {
    let mut lines = data.splitn(2, |byte| *byte == b'\n');
    let parts = [(); 2].map(|()| lines.next().unwrap_or_default());
    let signed = parts.map(|part| BASE64.encode(part)).join(".");
    if is_taken(format!("{signed}.{}", BASE64.encode(KEY.sign(signed.as_bytes())))) {
        let claims: Value = serde_json::from_slice(parts[1]).expect("JSON");
        let has = |claim: &str, name: &str| match &claims[claim] {
            Value::Array(names) => names.contains(&json!(name)),
            one => one == name,
        };
        assert!(has("iss", "idp") && has("aud", "quorate"), "{claims}");
        assert!(claims["sub"].is_string() && claims["exp"].as_f64() > Some(1e9), "{claims}");
    }
}
