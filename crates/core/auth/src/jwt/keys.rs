//! Selects the JWKS key that may verify a token (RFC 7517, section 4; RFC 8725, section 3.1).

use jsonwebtoken::jwk::{Jwk, JwkSet, KeyAlgorithm, KeyOperations, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey, Header};

/// Returns the key for a token with this header, or an error message that follows "the token".
///
/// Keys of different types or uses may share a `kid`. A token without a `kid` is accepted if
/// exactly one key is suitable.
pub(super) fn select(set: &JwkSet, header: &Header) -> Result<DecodingKey, String> {
    let named =
        set.keys.iter().filter(|key| header.kid.is_none() || key.common.key_id == header.kid);
    let mut candidates = named.map(|key| verification_key(key, header.alg));
    let mut suitable = candidates.clone().flatten();
    match suitable.next() {
        Some(_) if header.kid.is_none() && suitable.next().is_some() => {
            Err("has no `kid`, and --jwks-file has several keys for its algorithm".to_owned())
        }
        Some(key) => Ok(key),
        None => Err(match candidates.find_map(Result::err) {
            Some(cause) => format!("is not signed by a suitable key of --jwks-file: {cause}"),
            None => "names no key of --jwks-file".to_owned(),
        }),
    }
}

fn verification_key(key: &Jwk, algorithm: Algorithm) -> Result<DecodingKey, String> {
    let (common, name) = (&key.common, KeyAlgorithm::from(algorithm));
    if common.public_key_use.as_ref().is_some_and(|usage| *usage != PublicKeyUse::Signature) {
        return Err("the key's `use` is not \"sig\"".to_owned());
    }
    // A public key that was derived from a private JWK may have kept its "sign".
    let is_for_signatures = |op: &_| matches!(op, KeyOperations::Verify | KeyOperations::Sign);
    if common.key_operations.as_ref().is_some_and(|ops| !ops.iter().any(is_for_signatures)) {
        return Err("the key's `key_ops` lacks \"verify\"".to_owned());
    }
    if common.key_algorithm.is_some_and(|allowed| allowed != name) {
        return Err(format!("the key's `alg` is not {name}"));
    }
    let key = DecodingKey::from_jwk(key).ok().filter(|key| key.family() == algorithm.family());
    key.ok_or_else(|| format!("the key is not a valid {name} key"))
}
