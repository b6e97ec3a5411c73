//! The auth state, indexed for looking up principals by name and by token.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use quorate_proto::grant::{ALL_KEYSPACES, ROOT, root_grants};
use quorate_proto::keyspace::is_default;
use quorate_proto::limits::PRINCIPAL_TAG_BYTES;
use quorate_proto::v1::{AuthState, Grant, PrincipalLimits, Right, User};

use crate::jwt::JwtValidator;
use crate::quota::{PrincipalQuota, Quotas};
use crate::rights::Rights;
use crate::token::{self, LoginToken};

/// The capacity of the cache of verified tokens, which is cleared when full.
const VERIFIED_MAX: usize = 4_096;
/// A new key is used for signing only after this delay, by which time every serving node has it.
const KEY_PROPAGATION_DELAY: Duration = Duration::from_secs(120);
/// Does not reveal whether the user exists.
const NOT_VALID: &str = "is not valid here: it is revoked, or belongs to another cluster";

/// An authenticated caller.
#[derive(Debug)]
pub struct Principal {
    /// The user, or `jwt:` and the user of a JWT, which must be escaped for display.
    pub name: String,
    /// Identifies the principal as the owner of its sessions.
    pub tag: [u8; PRINCIPAL_TAG_BYTES],
    pub(crate) rights: Rights,
    pub(crate) quota: Option<Arc<PrincipalQuota>>,
}

impl Principal {
    /// Returns its permissions, including implied ones.
    #[must_use]
    pub fn grants(&self) -> &[Grant] {
        self.rights.grants()
    }

    /// Returns whether it has `right` for the whole cluster.
    #[must_use]
    pub fn has(&self, right: Right) -> bool {
        self.rights.allow_range(&Grant::of(right))
    }

    /// Returns whether it has a permission on every key of the grant's range.
    #[must_use]
    pub fn is_granted(&self, grant: &Grant) -> bool {
        self.rights.allow_range(grant)
    }

    /// Returns whether it has the admin permission on all keys of a keyspace.
    #[must_use]
    pub fn administers(&self, keyspace: &str) -> bool {
        // The first check spares most requests the allocation.
        self.rights.allow_some_key(Right::Admin, keyspace)
            && self.is_granted(&Grant::of(Right::Admin).in_keyspace(keyspace))
    }

    /// Charges a streamed message to its byte limit, and returns how long the stream must pause.
    /// `bytes` is called only if there is a quota.
    pub fn pace(&self, bytes: impl FnOnce() -> usize) -> Option<Duration> {
        self.quota.as_ref()?.pace(bytes() as u64, Instant::now())
    }

    /// Returns whether it may see a keyspace's definition and shard boundaries.
    #[must_use]
    pub fn can_see(&self, keyspace: &str) -> bool {
        is_default(keyspace) || self.has(Right::Cluster) || self.rights.allow_any_in(keyspace)
    }
}

/// A token's principal and expiry.
type Bearer = (Arc<Principal>, SystemTime);

/// One revision of the auth state.
pub(crate) struct Policy {
    pub state: Arc<AuthState>,
    quotas: Arc<Quotas>,
    users: HashMap<String, Arc<Principal>>,
    /// Static tokens, by their digests.
    tokens: HashMap<Vec<u8>, Bearer>,
    verified: Mutex<HashMap<String, Bearer>>,
}

/// Returns the combined permissions of these roles, ignoring unknown ones.
pub(crate) fn rights_of(state: &AuthState, roles: &[String]) -> Rights {
    let named = state.roles.iter().filter(|role| roles.contains(&role.name));
    let built_in = roles.iter().filter(|role| *role == ROOT).flat_map(|_| root_grants());
    let built_in = built_in.map(|grant| match grant.right().is_key_scoped() {
        true => grant.in_keyspace(ALL_KEYSPACES),
        false => grant,
    });
    Rights::with_implied(named.flat_map(|role| role.grants.clone()).chain(built_in))
}

impl Policy {
    pub fn new(state: Arc<AuthState>, quotas: Arc<Quotas>) -> Self {
        let (users, tokens, verified) = Default::default();
        let mut policy = Self { state, quotas, users, tokens, verified };
        for user in &policy.state.users {
            let principal =
                policy.principal(user.name.clone(), &user.tag, &user.roles, user.limits);
            for token in &user.tokens {
                let end = token.expires.and_then(|end| end.try_into().ok());
                let bearer = (principal.clone(), end.unwrap_or(SystemTime::UNIX_EPOCH));
                policy.tokens.insert(token.digest.to_vec(), bearer);
            }
            policy.users.insert(user.name.clone(), principal);
        }
        policy
    }

    fn principal(
        &self,
        name: String,
        tag: &[u8],
        roles: &[String],
        limits: Option<PrincipalLimits>,
    ) -> Arc<Principal> {
        let quota = self.quotas.of(&name, limits.or(self.state.limits));
        let tag = tag.first_chunk().copied().unwrap_or_default();
        Arc::new(Principal { name, tag, rights: rights_of(&self.state, roles), quota })
    }

    pub fn user(&self, name: &str) -> Option<&User> {
        let at = self.state.users.binary_search_by(|user| user.name.as_str().cmp(name));
        self.state.users.get(at.ok()?)
    }

    pub fn of_name(&self, name: &str) -> Option<Arc<Principal>> {
        self.users.get(name).cloned()
    }

    /// Returns a token's principal, or an error message that follows "the token".
    pub fn of_token(
        &self,
        token: &str,
        jwt: Option<&JwtValidator>,
        now: SystemTime,
    ) -> Result<Arc<Principal>, String> {
        let known = self.verified.lock().get(token).cloned();
        let (principal, end) = match known {
            Some(bearer) => bearer,
            None => {
                let bearer = self.verify(token, jwt)?;
                let mut verified = self.verified.lock();
                if verified.len() >= VERIFIED_MAX {
                    verified.clear();
                }
                verified.insert(token.to_owned(), bearer.clone());
                bearer
            }
        };
        if now < end { Ok(principal) } else { Err("has expired".to_owned()) }
    }

    fn verify(&self, token: &str, jwt: Option<&JwtValidator>) -> Result<Bearer, String> {
        if let Some(login) = LoginToken::read(token) {
            // Take equally long for an unknown user.
            let none = User::default();
            let is_signed = login.verify(self.user(login.user).unwrap_or(&none), &self.state.keys);
            let principal = self.of_name(login.user).filter(|_| is_signed).ok_or(NOT_VALID)?;
            return Ok((principal, login.end()));
        }
        if token.starts_with(token::STATIC) {
            let bearer = self.tokens.get(&token::digest(token.as_bytes())[..]);
            return Ok(bearer.ok_or(NOT_VALID)?.clone());
        }
        let claims =
            jwt.ok_or("is not a Quorate token, and JWTs need --jwks-file")?.verify(token)?;
        let name = format!("jwt:{}", claims.user);
        let tag = token::digest(name.as_bytes());
        Ok((self.principal(name, &tag, &claims.roles, None), claims.end))
    }

    /// Issues a login token for a user whose password was just verified.
    pub fn sign(&self, user: &User, now: SystemTime, ttl: Duration) -> Option<String> {
        let keys = &self.state.keys;
        let has_spread = |made: SystemTime| made + KEY_PROPAGATION_DELAY <= now;
        let spread =
            keys.iter().rfind(|key| key.made.is_some_and(|it| it.try_into().is_ok_and(has_spread)));
        LoginToken::sign(user, spread.or(keys.first())?, now + ttl)
    }
}
