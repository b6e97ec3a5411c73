//! Keeps login tokens valid while they are in use.
//!
//! The node signs a successor for such a token, and checks that in its place. Whatever revokes a
//! login token thus revokes a renewed one, and it outlasts the routine rotation of signing keys.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;

use crate::policy::Policy;
use crate::token::LoginToken;

/// Further tokens expire as usual.
const RENEWED_MAX: usize = 16_384;
/// A token gets a successor once this fraction of its lifetime has passed.
const STEPS: u32 = 16;

#[derive(Default)]
pub(crate) struct Renewals(Mutex<Successors>);

#[derive(Default)]
struct Successors {
    by_token: HashMap<String, String>,
    /// When the expired ones are next removed.
    prune_at: Option<SystemTime>,
}

impl Renewals {
    /// Records a use of `token`, and returns the token to check instead, if any.
    pub fn of(
        &self,
        policy: &Policy,
        token: &str,
        ttl: Duration,
        now: SystemTime,
    ) -> Option<String> {
        let known = self.0.lock().by_token.get(token).cloned();
        let current = known.as_deref().unwrap_or(token);
        let (login, step) = (LoginToken::read(current)?, ttl / STEPS);
        if login.end() + step > now + ttl || policy.of_token(current, None, now).is_err() {
            return known;
        }
        let next = policy.sign(policy.user(login.user)?, now, ttl)?;
        let Successors { by_token, prune_at } = &mut *self.0.lock();
        if prune_at.is_none_or(|due| due <= now) {
            by_token.retain(|_, it| LoginToken::read(it).is_some_and(|it| it.end() > now));
            *prune_at = Some(now + step);
        }
        // A token has other spellings, such as leading zeros, which could be of any length.
        if known.is_some() || by_token.len() < RENEWED_MAX && token.len() <= next.len() {
            by_token.insert(token.to_owned(), next.clone());
        }
        Some(next)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_proto::v1::{AuthState, PasswordHash, User};

    use super::*;
    use crate::change::finalize;

    const HOUR: Duration = Duration::from_secs(3_600);

    #[test]
    fn a_token_in_use_outlasts_its_signing_key_but_no_revocation() {
        let password = Some(PasswordHash { salt: "salt".into(), ..PasswordHash::default() });
        let users = vec![User { name: "ada".into(), password, ..User::default() }];
        let (mut state, mut now) = (AuthState { users, ..Default::default() }, SystemTime::now());
        let policy = |state: &mut AuthState, now| {
            finalize(state, now).unwrap();
            Policy::new(Arc::new(state.clone()), Arc::default())
        };
        let token = policy(&mut state, now).sign(&state.users[0], now, HOUR).unwrap();
        let renewals = Renewals::default();
        let is_valid = |state: &mut AuthState, now| {
            let policy = policy(state, now);
            let checked = renewals.of(&policy, &token, HOUR, now).unwrap_or(token.clone());
            policy.of_token(&checked, None, now).is_ok()
        };
        for _ in 0..200 {
            now += HOUR / 2;
            assert!(is_valid(&mut state, now));
        }
        assert!(!is_valid(&mut state.clone(), now + HOUR), "it was not used");
        now += HOUR / 2;
        assert!(!is_valid(&mut AuthState { keys: Vec::new(), ..state.clone() }, now));
        state.users[0].password = Some(PasswordHash::default());
        assert!(!is_valid(&mut state, now));
    }
}
