//! Extracts the user and the roles from the claims of a verified JWT.

use serde_json::{Map, Value};

/// The longest user name. The subject of a Kubernetes service account has up to 339 bytes.
const USER_BYTES_MAX: usize = 512;

/// Returns the user name at `path`, or an error message that follows "the token".
pub(super) fn user(claims: &Map<String, Value>, path: &str) -> Result<String, String> {
    let user = find(claims, path).and_then(Value::as_str).unwrap_or_default();
    match user.len() {
        0 => Err(format!("has no user in {path:?} (--jwt-user-claim)")),
        1..=USER_BYTES_MAX => Ok(user.to_owned()),
        bytes => Err(format!(
            "has a user of {bytes} bytes in {path:?} (--jwt-user-claim); the limit is \
             {USER_BYTES_MAX} bytes"
        )),
    }
}

/// Returns the role names at `path`, which holds a string or an array of strings.
pub(super) fn roles(claims: &Map<String, Value>, path: &str) -> Vec<String> {
    let name = |value: &Value| value.as_str().map(str::to_owned);
    match find(claims, path) {
        Some(Value::Array(roles)) => roles.iter().filter_map(name).collect(),
        one => one.and_then(name).into_iter().collect(),
    }
}

/// Looks up a dotted path. Claim names can contain dots too (`kubernetes.io`,
/// `https://example.com/roles`), so each level tries the longest name first.
fn find<'a>(object: &'a Map<String, Value>, path: &str) -> Option<&'a Value> {
    object.get(path).or_else(|| {
        path.rmatch_indices('.')
            .find_map(|(dot, _)| find(object.get(&path[..dot])?.as_object()?, &path[dot + 1..]))
    })
}
