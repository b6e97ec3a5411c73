//! Verifies an identity provider's JWTs (RFC 7519) against a JWKS file (RFC 7517).

mod claims;
mod keys;

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::jwk::JwkSet;
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind, Validation};
use parking_lot::RwLock;
use ring::signature as rings;
use serde_json::{Map, Value};

/// The algorithms that [`Verifier`] implements.
const ALGORITHMS: &str = "RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384 or EdDSA";

/// Which tokens are accepted, and what their claims mean.
#[derive(Clone, Debug)]
pub struct JwtSettings {
    /// The JWKS file with the provider's public keys.
    pub keys: PathBuf,
    /// The required value of `iss`.
    pub issuer: String,
    /// The value that `aud` must contain.
    pub audience: String,
    /// The claim with the name of the user. Dots select a nested claim.
    pub user_claim: String,
    /// The claim with its roles: one name, or a list. Dots select a nested claim.
    pub roles_claim: String,
}

/// A JWT verifier.
pub struct JwtValidator {
    settings: JwtSettings,
    keys: RwLock<JwkSet>,
}

/// The claims of a verified token.
pub(crate) struct Claims {
    pub user: String,
    pub roles: Vec<String>,
    pub end: SystemTime,
}

impl JwtValidator {
    /// Loads the keys.
    ///
    /// # Errors
    /// The file is unreadable or invalid.
    pub fn read(settings: JwtSettings) -> Result<Self, String> {
        // Fails only if the provider is already installed.
        let _ = PROVIDER.install_default();
        let jwt = Self { settings, keys: RwLock::new(JwkSet { keys: Vec::new() }) };
        jwt.reload().map(|_| jwt)
    }

    /// Reloads the keys, and returns whether they have changed. An error keeps the old keys.
    pub(crate) fn reload(&self) -> Result<bool, String> {
        let file = &self.settings.keys;
        let text = quorate_tls::text::read(file).map(Vec::from).map_err(|it| it.to_string());
        let keys = text.and_then(|text| serde_json::from_slice(&text).map_err(|it| it.to_string()));
        let keys: JwkSet =
            keys.map_err(|why| format!("{} is not a JWKS: {why}", file.display()))?;
        Ok(std::mem::replace(&mut *self.keys.write(), keys.clone()) != keys)
    }

    /// Returns a token's claims, or an error message that follows "the token".
    pub(crate) fn verify(&self, token: &str) -> Result<Claims, String> {
        let header = jsonwebtoken::decode_header(token)
            .map_err(|_| format!("cannot be read as a JWT signed with {ALGORITHMS}"))?;
        let key = keys::select(&self.keys.read(), &header)?;
        let mut validation = Validation::new(header.alg);
        validation.set_issuer(&[&self.settings.issuer]);
        validation.set_audience(&[&self.settings.audience]);
        validation.set_required_spec_claims(&["exp", "iss", "aud"]);
        validation.validate_nbf = true;
        let decoded = jsonwebtoken::decode::<Map<String, Value>>(token, &key, &validation);
        let claims = decoded.map_err(|error| describe_error(&error))?.claims;
        let end = claims.get("exp").and_then(Value::as_f64).unwrap_or(0.0) as u32;
        Ok(Claims {
            user: claims::user(&claims, &self.settings.user_claim)?,
            roles: claims::roles(&claims, &self.settings.roles_claim),
            end: SystemTime::UNIX_EPOCH + Duration::from_secs(end.into()),
        })
    }
}

fn describe_error(error: &Error) -> String {
    match error.kind() {
        ErrorKind::ExpiredSignature => "has expired".into(),
        ErrorKind::ImmatureSignature => "is not valid yet".into(),
        ErrorKind::InvalidIssuer => "was not issued by --jwt-issuer".into(),
        ErrorKind::InvalidAudience => "is not for --jwt-audience".into(),
        ErrorKind::MissingRequiredClaim(claim) => format!("lacks the claim {claim:?}"),
        _ => "is not signed by a key of --jwks-file".into(),
    }
}

/// Verifies signatures with ring, which TLS already uses. HMAC is excluded, so that a public key
/// cannot be used as a shared secret (algorithm confusion).
static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::InvalidAlgorithm.into()),
    verifier_factory: |algorithm, key| match algorithm.family() == key.family()
        && key.family() != AlgorithmFamily::Hmac
    {
        true => Ok(Box::new(Verifier(*algorithm, key.clone()))),
        false => Err(ErrorKind::InvalidAlgorithm.into()),
    },
    key_utils: KeyUtils::new_unimplemented(),
};

struct Verifier(Algorithm, DecodingKey);

impl JwtVerifier for Verifier {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl jsonwebtoken::signature::Verifier<Vec<u8>> for Verifier {
    fn verify(&self, signed: &[u8], by: &Vec<u8>) -> Result<(), jsonwebtoken::signature::Error> {
        let rsa = |kind| match self.1.kind() {
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                rings::RsaPublicKeyComponents { n, e }.verify(kind, signed, by).is_ok()
            }
            DecodingKeyKind::SecretOrDer(_) => false,
        };
        let curve = |kind: &'static dyn rings::VerificationAlgorithm| {
            let key = self.1.try_get_as_bytes().unwrap_or_default();
            rings::UnparsedPublicKey::new(kind, key).verify(signed, by).is_ok()
        };
        let is_valid = match self.0 {
            Algorithm::RS256 => rsa(&rings::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => rsa(&rings::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => rsa(&rings::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => rsa(&rings::RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => rsa(&rings::RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => rsa(&rings::RSA_PSS_2048_8192_SHA512),
            Algorithm::ES256 => curve(&rings::ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => curve(&rings::ECDSA_P384_SHA384_FIXED),
            Algorithm::EdDSA => curve(&rings::ED25519),
            _ => false,
        };
        is_valid.then_some(()).ok_or_else(Default::default)
    }
}
