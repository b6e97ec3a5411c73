//! Passwords, and the tokens that they are exchanged for.

use std::time::{Duration, Instant, SystemTime};

use quorate_proto::v1::{Failure, PasswordHash, Reason, User};

use super::{Authorizer, unauthenticated};
use crate::attempts::WAITING_MAX;
use crate::request::Caller;

/// No user and password are this long together. Refusing them at once bounds the queue's memory.
const CREDENTIALS_BYTES_MAX: usize = 2 << 10;

impl Authorizer {
    /// Hashes a new password.
    ///
    /// # Errors
    /// BAD_REQUEST for an invalid length, OVERLOADED if the hashing queue is full.
    pub async fn hash_password(&self, password: &str) -> Result<PasswordHash, Failure> {
        self.passwords.hash(password).await
    }

    /// Verifies a password, and returns its user.
    ///
    /// # Errors
    /// UNAUTHENTICATED for both a wrong password and an unknown user; OVERLOADED after many
    /// failures.
    pub async fn verify_password(
        &self,
        caller: &Caller,
        user: &str,
        given: &str,
    ) -> Result<User, Failure> {
        self.attempt(caller, user, given, false).await
    }

    /// Verifies a password before it is changed. A change creates work for every node, so
    /// successful attempts are throttled too.
    ///
    /// # Errors
    /// As [`Self::verify_password`].
    pub async fn verify_password_throttled(
        &self,
        caller: &Caller,
        user: &str,
        given: &str,
    ) -> Result<User, Failure> {
        self.attempt(caller, user, given, true).await
    }

    async fn attempt(
        &self,
        caller: &Caller,
        user: &str,
        given: &str,
        charges_success: bool,
    ) -> Result<User, Failure> {
        let wrong = || {
            self.metrics.auth_wrong_passwords.inc();
            unauthenticated("the user or the password is wrong")
        };
        let overloaded = |message: &str, wait: Duration| Failure {
            retry_after: wait.try_into().ok(),
            ..Failure::of(Reason::Overloaded, message)
        };
        if user.len() + given.len() > CREDENTIALS_BYTES_MAX {
            return Err(wrong());
        }
        let mut throttle = self.logins.lock(caller.address).await.ok_or_else(|| {
            let message = format!("{WAITING_MAX} logins are already queued; try again");
            overloaded(&message, Duration::from_secs(1))
        })?;
        let attempt = throttle.begin(user, caller.address, Instant::now()).map_err(|wait| {
            self.metrics.auth_wrong_passwords.inc();
            overloaded("too many failed logins for this user or from this address", wait)
        })?;
        let policy = self.policy.load_full();
        let found = policy.user(user);
        // A caller who leaves now learns nothing, and is not charged.
        let is_right =
            self.passwords.verify(found.and_then(|it| it.password.as_ref()), given).await?;
        match is_right && !charges_success {
            true => throttle.succeeded(&attempt),
            false => throttle.charge(&attempt, Instant::now()),
        }
        found.filter(|_| is_right).cloned().ok_or_else(wrong)
    }

    /// Issues a login token for a user returned by [`Self::verify_password`].
    ///
    /// # Errors
    /// INTERNAL if the state has no signing key.
    pub fn issue_token(&self, user: &User, ttl: Duration) -> Result<String, Failure> {
        let token = self.policy.load().sign(user, SystemTime::now(), ttl);
        token.ok_or_else(|| Failure::of(Reason::Internal, "there is no key to sign tokens with"))
    }
}
