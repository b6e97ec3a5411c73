//! Authenticates and authorizes requests.
//!
//! While authentication is enabled, a node serves under a lease. The lease lasts for `--auth-lease`
//! from the moment the node asked the meta group for the auth state. Every change therefore takes
//! effect within that time, even on a partitioned node. The exception is a CRDT keyspace with
//! `serve_unconfirmed`, which is served by the last stored state.

mod login;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use quorate_proto::v1::{AuthMode, AuthState, Failure, Grant, Reason, Right};
use quorate_tls::{CertIdentity, TlsStatus};
use tokio::sync::watch;

use crate::attempts::LoginQueue;
use crate::audit::{AuditEntry, AuditLog};
use crate::jwt::JwtValidator;
use crate::metrics::AuthMetrics;
use crate::needs::RequiredPermissions;
use crate::password::{MEMORY_KIB, PasswordHasher};
use crate::pending::PendingRead;
use crate::policy::{Policy, Principal};
use crate::quota::{Lifetime, QuotaPermit, Quotas};
use crate::renewal::Renewals;
use crate::request::{AuthRequest, Caller};
use crate::require::{require, require_all};
use crate::rules::{Access, AccessRule};

/// The `field` of an UNAUTHENTICATED failure whose token is invalid.
pub const FIELD_TOKEN: &str = "token";
/// The `field` of an UNAUTHENTICATED failure that has neither a token nor a certificate.
pub const FIELD_CREDENTIALS: &str = "credentials";

/// The permit of an admitted request. It counts against the principal's quota until dropped.
#[derive(Default)]
pub struct AuthPermit {
    /// The principal, or `None` if the request needed no authentication.
    pub principal: Option<Arc<Principal>>,
    quota_permit: Option<QuotaPermit>,
    entry: Option<Box<AuditEntry>>,
    read: Option<Box<PendingRead>>,
}

impl AuthPermit {
    /// Charges a request or response to the quota. `bytes` is called only if there is a quota.
    pub fn charge(&self, bytes: impl FnOnce() -> usize) {
        if let Some(quota_permit) = &self.quota_permit {
            quota_permit.charge(bytes() as u64, Instant::now());
        }
    }

    /// Moves the place in the quota to a new permit, for a stream that is audited when it starts.
    #[must_use]
    pub fn split_quota(&mut self) -> Self {
        Self { quota_permit: self.quota_permit.take(), ..Self::default() }
    }

    /// Completes the request, and audits its gRPC code and failure reason.
    pub fn end(self, code: i32, reason: Reason) {
        self.entry.into_iter().for_each(|entry| entry.end(code, reason));
    }
}

/// The configuration of a [`Authorizer`].
pub struct AuthorizerConfig {
    /// The stored auth state, or `None` if the node has joined but not yet fetched it.
    pub state: Option<AuthState>,
    /// The duration of the lease on that state.
    pub lease: Duration,
    /// Whether to reject non-loopback clients while authentication is disabled.
    pub is_local_until_enabled: bool,
    /// The verifier of JWTs, if they are accepted.
    pub jwt: Option<JwtValidator>,
    /// The audit log, if there is one.
    pub audit: Option<AuditLog>,
    /// The metrics to update.
    pub metrics: AuthMetrics,
}

/// Authenticates and authorizes a node's client requests.
pub struct Authorizer {
    policy: ArcSwap<Policy>,
    policy_changed: watch::Sender<()>,
    is_known: AtomicBool,
    lease: Duration,
    /// The lease's expiry, in milliseconds after `created_at`.
    confirmed_until: AtomicU64,
    created_at: Instant,
    is_local_until_enabled: bool,
    /// Held while the policy is replaced.
    quotas: Mutex<Arc<Quotas>>,
    jwt: Option<JwtValidator>,
    audit: Option<AuditLog>,
    pub(crate) passwords: PasswordHasher,
    logins: LoginQueue,
    renewals: Renewals,
    metrics: AuthMetrics,
}

/// No users, JWTs or audit log.
impl Default for Authorizer {
    fn default() -> Self {
        Self::new(AuthorizerConfig::default())
    }
}

/// No users, JWTs or audit log, and metrics that are not exported.
impl Default for AuthorizerConfig {
    fn default() -> Self {
        let (state, lease) = (Some(AuthState::default()), Duration::from_secs(10));
        let metrics = AuthMetrics::register(&mut Default::default());
        Self { state, lease, is_local_until_enabled: false, jwt: None, audit: None, metrics }
    }
}

impl Authorizer {
    /// Creates a guard that holds no lease yet.
    #[must_use]
    pub fn new(parts: AuthorizerConfig) -> Self {
        let AuthorizerConfig { state, lease, is_local_until_enabled, jwt, audit, metrics } = parts;
        let (quotas, is_known) = (Arc::new(Quotas::default()), AtomicBool::new(state.is_some()));
        let state = Arc::new(state.unwrap_or_default());
        metrics.auth_revision.set(state.revision.cast_signed());
        Self {
            policy: ArcSwap::from_pointee(Policy::new(state, quotas.clone())),
            policy_changed: watch::Sender::new(()),
            is_known,
            lease,
            confirmed_until: AtomicU64::new(0),
            created_at: Instant::now(),
            is_local_until_enabled,
            quotas: Mutex::new(quotas),
            jwt,
            audit,
            passwords: PasswordHasher::new(MEMORY_KIB),
            logins: LoginQueue::default(),
            renewals: Renewals::default(),
            metrics,
        }
    }

    /// Returns the current auth state, if the node has one.
    #[must_use]
    pub fn state(&self) -> Option<Arc<AuthState>> {
        self.is_known.load(Ordering::Acquire).then(|| self.policy.load().state.clone())
    }

    /// Rejects requests until a state is installed. A node calls this after joining, because its
    /// empty state does not reflect the cluster's.
    pub fn await_state(&self) {
        self.is_known.store(false, Ordering::Release);
    }

    /// Installs a new auth state.
    pub fn install_state(&self, state: AuthState) {
        self.metrics.auth_revision.set(state.revision.cast_signed());
        let quotas = self.quotas.lock();
        self.policy.store(Arc::new(Policy::new(Arc::new(state), quotas.clone())));
        self.is_known.store(true, Ordering::Release);
        self.policy_changed.send_replace(());
    }

    /// Returns a receiver that is notified when the auth state or the JWKS changes, and when the
    /// node gains a lease on that state.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.policy_changed.subscribe()
    }

    /// Renews the lease. The state must include every change committed before `asked`.
    pub fn renew_lease(&self, asked: Instant) {
        let until = (asked + self.lease).saturating_duration_since(self.created_at);
        let before = self.confirmed_until.fetch_max(until.as_millis() as u64, Ordering::AcqRel);
        if u128::from(before) <= self.created_at.elapsed().as_millis() {
            self.policy_changed.send_replace(());
        }
    }

    /// Returns whether the node has an auth state, and a valid lease if it needs one.
    #[must_use]
    pub fn is_confirmed(&self) -> bool {
        self.is_known.load(Ordering::Acquire)
            && (self.policy.load().state.mode() == AuthMode::Unspecified || self.has_lease())
    }

    fn has_lease(&self) -> bool {
        (self.created_at.elapsed().as_millis() as u64)
            < self.confirmed_until.load(Ordering::Acquire)
    }

    /// The audit log, if there is one.
    #[must_use]
    pub fn audit(&self) -> Option<&AuditLog> {
        self.audit.as_ref()
    }

    /// Reloads the JWKS file, and returns whether it has changed.
    ///
    /// # Errors
    /// The file is unreadable or invalid. The old keys stay in use.
    pub fn reload_jwks(&self) -> Result<bool, String> {
        let has_changed = self.jwt.as_ref().map_or(Ok(false), JwtValidator::reload)?;
        if has_changed {
            // Clear the cache of tokens verified with the old keys.
            let quotas = self.quotas.lock();
            let state = self.policy.load().state.clone();
            self.policy.store(Arc::new(Policy::new(state, quotas.clone())));
            self.policy_changed.send_replace(());
        }
        Ok(has_changed)
    }

    /// Runs the checks of [`Self::admit`] that do not need the body, so that a request can be
    /// rejected before its body is read.
    ///
    /// # Errors
    /// As [`Self::admit`].
    pub fn precheck(&self, auth: AuthRequest<'_>) -> Result<(), Failure> {
        let (policy, mut principal) = (self.policy.load(), None);
        let decided = self.check_caller(&policy, auth, &mut principal);
        decided.inspect_err(|failure| {
            self.record_rejection(&policy, auth, principal.as_deref(), failure);
        })
    }

    /// Authenticates and authorizes a request, and reserves its quota and audit line.
    ///
    /// # Errors
    /// UNAUTHENTICATED, PERMISSION_DENIED with the missing permission, AUTH_UNCONFIRMED, STARTING,
    /// or OVERLOADED if the principal or the audit log is at a limit.
    pub fn admit(&self, auth: AuthRequest<'_>) -> Result<AuthPermit, Failure> {
        let (policy, mut permit) = (self.policy.load(), AuthPermit::default());
        match self.decide(&policy, auth, &mut permit) {
            Ok(()) => Ok(permit),
            Err(failure) => {
                self.record_rejection(&policy, auth, permit.principal.as_deref(), &failure);
                Err(failure)
            }
        }
    }

    /// Checks that an admitted request is still permitted, and returns its current principal. This
    /// uses no quota, and is audited only if it is denied.
    ///
    /// # Errors
    /// UNAUTHENTICATED, PERMISSION_DENIED or AUTH_UNCONFIRMED.
    pub fn recheck(&self, auth: AuthRequest<'_>) -> Result<Option<Arc<Principal>>, Failure> {
        let (policy, mut principal) = (self.policy.load(), None);
        self.check_caller(&policy, auth, &mut principal)
            .and_then(|()| self.check_deferred_lease(&policy, auth))
            .and_then(|_| {
                principal.iter().try_for_each(|it| require_all(it, Right::Discover, auth.request))
            })
            .inspect_err(|it| self.record_rejection(&policy, auth, principal.as_deref(), it))?;
        Ok(principal)
    }

    /// Checks that the response to a read may still be sent. A read that has waited could otherwise
    /// return what was written after its caller lost access.
    ///
    /// # Errors
    /// As [`Self::recheck`].
    pub fn check_response(
        &self,
        permit: &mut AuthPermit,
        caller: &Caller,
        request_id: &str,
    ) -> Result<(), Failure> {
        let Some(read) = permit.read.as_deref_mut() else { return Ok(()) };
        if !read.take_due(self.policy.load().state.revision) {
            return Ok(());
        }
        // The epoch matters only before the node has an auth state.
        let auth =
            AuthRequest { caller, rule: read.rule, request: &*read, request_id, map_epoch: 0 };
        self.recheck(auth).map(drop)
    }

    /// Checks the lease if the keyspace decides on it. Returns whether the request does without.
    fn check_deferred_lease(
        &self,
        policy: &Policy,
        auth: AuthRequest<'_>,
    ) -> Result<bool, Failure> {
        let is_unconfirmed = defers_lease_check(auth.rule, policy) && !self.has_lease();
        if is_unconfirmed && !auth.request.serves_unconfirmed() {
            return Err(self.unconfirmed(", and the keyspace lacks --serve-unconfirmed"));
        }
        Ok(is_unconfirmed)
    }

    fn decide(
        &self,
        policy: &Policy,
        auth: AuthRequest<'_>,
        permit: &mut AuthPermit,
    ) -> Result<(), Failure> {
        self.check_caller(policy, auth, &mut permit.principal)?;
        let is_unconfirmed = self.check_deferred_lease(policy, auth)?;
        if let Some(principal) = &permit.principal {
            // Charge first, so that denied requests count too.
            if let Some(quota) = &principal.quota {
                let lifetime = if auth.request.is_renewal() {
                    Lifetime::Renewal
                } else if auth.request.is_long_lived() {
                    Lifetime::Long
                } else {
                    Lifetime::Short
                };
                let quota_permit = quota.take(&principal.name, lifetime, Instant::now());
                permit.quota_permit =
                    Some(quota_permit.inspect_err(|_| _ = self.metrics.auth_limited.inc())?);
            }
            require_all(principal, Right::Discover, auth.request)?;
            permit.read = PendingRead::of(auth, policy.state.revision);
        }
        if let Some(audit) = &self.audit {
            permit.entry = audit.begin(auth, permit.principal.as_deref(), policy.state.revision)?;
        }
        if is_unconfirmed && let Some(entry) = &mut permit.entry {
            entry.mark_unconfirmed();
        }
        Ok(())
    }

    /// Runs the checks that depend only on the caller and the method.
    fn check_caller(
        &self,
        policy: &Policy,
        AuthRequest { caller, rule, map_epoch, .. }: AuthRequest<'_>,
        principal: &mut Option<Arc<Principal>>,
    ) -> Result<(), Failure> {
        let mode = policy.state.mode();
        let is_fact = match rule.access {
            Access::Everyone => return Ok(()),
            Access::Nodes => {
                return Err(unauthenticated(
                    "this method is available only to nodes, on the peer listener",
                ));
            }
            access => matches!(access, Access::AllowStale(_)),
        };
        self.check_connection(caller, mode)?;
        // A node without a map can reveal only its startup progress.
        if !self.is_known.load(Ordering::Acquire) && (!is_fact || map_epoch > 0) {
            let message = "the node is starting: waiting for the cluster's users and roles";
            return Err(Failure::of(Reason::Starting, message));
        }
        let needs_lease = mode != AuthMode::Unspecified && !is_fact;
        if needs_lease && !defers_lease_check(rule, policy) && !self.has_lease() {
            return Err(self.unconfirmed(""));
        }
        if mode != AuthMode::Enabled || rule.access == Access::Password {
            return Ok(());
        }
        let principal = principal.insert(self.authenticate(policy, caller)?);
        match rule.access {
            Access::AllowStale(right) | Access::Right(right) => {
                require(principal, &Grant::of(right))
            }
            _ => Ok(()),
        }
    }

    fn unconfirmed(&self, detail: &str) -> Failure {
        let message = format!(
            "the meta group has not confirmed this node's users and roles for {:?} \
             (--auth-lease){detail}; ask another node",
            self.lease
        );
        Failure::of(Reason::AuthUnconfirmed, message)
    }

    fn check_connection(&self, caller: &Caller, mode: AuthMode) -> Result<(), Failure> {
        let is_remote = || caller.address.is_some_and(|it| !it.to_canonical().is_loopback());
        if self.is_local_until_enabled && mode != AuthMode::Enabled && is_remote() {
            return Err(unauthenticated(
                "this node does not require client certificates (--client-ca), so it serves only \
                 its own machine; run `kvctl auth enable`, or start it with --insecure",
            ));
        }
        Err(unauthenticated(match &caller.tls_status {
            TlsStatus::NotRequired | TlsStatus::Verified(CertIdentity::User(_)) => return Ok(()),
            // The caller may have a token instead.
            TlsStatus::NoCertificate if mode == AuthMode::Enabled => return Ok(()),
            TlsStatus::NoCertificate => {
                "this node needs a client certificate (--cert, --key)".into()
            }
            TlsStatus::Plaintext => "this node needs TLS; specify its CA with --cacert".into(),
            TlsStatus::Rejected(why) => format!("the client certificate is refused: {why}"),
            TlsStatus::Verified(node) => {
                format!("the certificate identifies {node}, and cannot be used by a client")
            }
        }))
    }

    /// Returns whether a caller lacks valid credentials, and so can use only the public methods.
    #[must_use]
    pub fn is_unauthenticated(&self, caller: &Caller) -> bool {
        let policy = self.policy.load();
        let mode = policy.state.mode();
        self.check_connection(caller, mode).is_err()
            || (mode == AuthMode::Enabled && self.authenticate(&policy, caller).is_err())
    }

    /// Authorizes a change again, against the state that it modifies, because the caller may have
    /// lost permissions since admission. Returns the principal, or `None` while authentication is
    /// disabled.
    ///
    /// # Errors
    /// UNAUTHENTICATED, PERMISSION_DENIED.
    pub fn reauthorize(
        &self,
        state: &AuthState,
        caller: &Caller,
        right: Right,
        request: &dyn RequiredPermissions,
    ) -> Result<Option<Arc<Principal>>, Failure> {
        if state.mode() != AuthMode::Enabled {
            return Ok(None);
        }
        let policy = Policy::new(Arc::new(state.clone()), Arc::default());
        let principal = self.authenticate(&policy, caller)?;
        require_all(&principal, right, request)?;
        Ok(Some(principal))
    }

    /// Authenticates a caller, even if authentication is disabled.
    ///
    /// # Errors
    /// UNAUTHENTICATED.
    pub fn identify(&self, caller: &Caller) -> Result<Arc<Principal>, Failure> {
        self.authenticate(&self.policy.load(), caller)
    }

    /// Returns the principal whose permissions limit a response, or `None` for a peer and while
    /// authentication is disabled.
    ///
    /// # Errors
    /// UNAUTHENTICATED.
    pub fn viewer(&self, caller: Option<&Caller>) -> Result<Option<Arc<Principal>>, Failure> {
        let policy = self.policy.load();
        let caller = caller.filter(|_| policy.state.mode() == AuthMode::Enabled);
        caller.map(|caller| self.authenticate(&policy, caller)).transpose()
    }

    fn authenticate(&self, policy: &Policy, caller: &Caller) -> Result<Arc<Principal>, Failure> {
        match (&caller.token, &caller.tls_status) {
            (Some(token), _) => {
                let now = SystemTime::now();
                let renewed =
                    caller.renewal.and_then(|ttl| self.renewals.of(policy, token, ttl, now));
                policy
                    .of_token(renewed.as_ref().unwrap_or(token), self.jwt.as_ref(), now)
                    .map_err(|why| bad_credentials(FIELD_TOKEN, format!("the token {why}")))
            }
            (None, TlsStatus::Verified(CertIdentity::User(name))) => {
                policy.of_name(name).ok_or_else(|| {
                    unauthenticated(format!(
                        "the certificate names {name:?}, which is not a user here"
                    ))
                })
            }
            (None, _) => Err(bad_credentials(
                FIELD_CREDENTIALS,
                "the request has neither a token nor a client certificate; log in (kvctl login), \
                 or give a certificate (--cert, --key)",
            )),
        }
    }

    fn record_rejection(
        &self,
        policy: &Policy,
        auth: AuthRequest<'_>,
        principal: Option<&Principal>,
        failure: &Failure,
    ) {
        let counter = match failure.reason() {
            Reason::Unauthenticated => &self.metrics.auth_unauthenticated,
            Reason::PermissionDenied => &self.metrics.auth_denied,
            Reason::AuthUnconfirmed => &self.metrics.auth_unconfirmed,
            _ => return,
        };
        counter.inc();
        if let Some(audit) =
            self.audit.as_ref().filter(|_| failure.reason() != Reason::AuthUnconfirmed)
        {
            audit.refusal(auth, principal, policy.state.revision, failure);
        }
    }
}

/// Whether the request's keyspace decides if a lease is needed. A state that is still enabling
/// always needs one: it admits anyone, and the cluster may have finished enabling since.
fn defers_lease_check(rule: &AccessRule, policy: &Policy) -> bool {
    rule.access == Access::CrdtKeys && policy.state.mode() == AuthMode::Enabled
}

fn unauthenticated(message: impl Into<String>) -> Failure {
    Failure::of(Reason::Unauthenticated, message)
}

fn bad_credentials(field: &str, message: impl Into<String>) -> Failure {
    Failure { field: field.to_owned(), ..unauthenticated(message) }
}
