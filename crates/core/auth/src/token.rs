//! The bearer tokens that a cluster issues. They are opaque to clients.
//!
//! - A login token is `quorate-login.END.MAC.USER`. `MAC` is the HMAC-SHA256 of the expiry `END`
//!   (Unix seconds), the user's password salt and the user name, under a cluster signing key.
//! - A static token is `quorate-token.RANDOM`. Its SHA-256 is stored with its user.

use std::time::{Duration, SystemTime};

use quorate_proto::secret;
use quorate_proto::v1::{SigningKey, User};

const LOGIN: &str = "quorate-login.";
pub(crate) const STATIC: &str = "quorate-token.";

/// A parsed but unverified login token.
pub(crate) struct LoginToken<'a> {
    pub user: &'a str,
    end: u32,
    mac: Vec<u8>,
}

impl<'a> LoginToken<'a> {
    /// Issues a token. Returns `None` if the user has no password or the key is malformed.
    pub fn sign(user: &User, key: &SigningKey, end: SystemTime) -> Option<String> {
        let end = u32::try_from(end.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs()).ok()?;
        let mac = secret::mac(key.secret[..].try_into().ok()?, &[&signed(user, end)?]);
        Some(format!("{LOGIN}{end}.{}.{}", hex::encode(mac), user.name))
    }

    pub fn read(token: &'a str) -> Option<Self> {
        let (end, rest) = token.strip_prefix(LOGIN)?.split_once('.')?;
        let (mac, user) = rest.split_once('.')?;
        Some(Self { user, end: end.parse().ok()?, mac: hex::decode(mac).ok()? })
    }

    pub fn end(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(self.end.into())
    }

    /// Returns whether one of `keys` signed the token for this user and its current password.
    pub fn verify(&self, user: &User, keys: &[SigningKey]) -> bool {
        let signed = signed(user, self.end);
        let mut keys = keys.iter().filter_map(|key| key.secret[..].try_into().ok());
        let by = |key| secret::verify(key, &[signed.as_deref().unwrap_or_default()], &self.mac);
        keys.any(by) && signed.is_some()
    }
}

fn signed(user: &User, end: u32) -> Option<Vec<u8>> {
    Some([&end.to_be_bytes(), &user.password.as_ref()?.salt[..], user.name.as_bytes()].concat())
}

/// Generates a static token.
pub(crate) fn generate() -> String {
    format!("{STATIC}{}", hex::encode(rand::random::<[u8; 32]>()))
}

/// SHA-256.
pub(crate) fn digest(bytes: &[u8]) -> [u8; 32] {
    let mut digest = [0; 32];
    digest.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref());
    digest
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::PasswordHash;

    use super::*;

    /// Nodes of different versions read each other's tokens.
    #[test]
    fn the_text_of_a_login_is_fixed() {
        let password = Some(PasswordHash { salt: "salt".into(), ..PasswordHash::default() });
        let user = User { name: "ada".into(), password, ..User::default() };
        let key = SigningKey { secret: vec![1; 32].into(), ..SigningKey::default() };
        let token =
            LoginToken::sign(&user, &key, SystemTime::UNIX_EPOCH + Duration::from_secs(1_000));
        let mac = "bb50f53ebd9c4d0de3b75fa7307b3822b399d89212f823ce0d2a4f370a4d46f9";
        assert_eq!(token, Some(format!("quorate-login.1000.{mac}.ada")));
    }
}
