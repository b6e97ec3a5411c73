//! The Auth service, and the copy of the auth state that each node has.
//!
//! The state is one key of the meta group. The node that a client calls reads it, edits it and
//! swaps it ([`records`]), and then has every node [`confirm`] its copy before it answers.
//!
//! Enabling takes two such steps, so that no node is left open: only when every node knows that it
//! is about to happen, and so serves on a lease, are callers checked anywhere.

pub mod anchor;
pub mod cache;
pub mod records;

use std::sync::Arc;
use std::time::SystemTime;

use prost::Message;
use quorate_auth::{Needs, Principal, change};
use quorate_proto::v1::auth_server::Auth;
use quorate_proto::v1::change_auth_request::Change;
use quorate_proto::v1::{self as wire, AuthMode, AuthReport, AuthState, Failure, Reason, Right};
use quorate_proto::version::AUTH_LEVEL;
use quorate_store::context::Context;
use quorate_store::node_context::{Shared, duration};
use tonic::{Request, Response, Status};

use self::cache::AuthCopy;
use self::records::AUTH_KEY;
use crate::middleware::Calls;

pub use cache as confirm; // TEMPORARY

type Answer<T> = Result<Response<T>, Status>;

/// The Auth service of a node.
#[derive(Clone)]
pub struct AuthService {
    calls: Calls,
    copy: AuthCopy,
    has_secret: bool,
}

impl AuthService {
    /// The service of these calls, at the node with this copy. It refuses to enable authentication
    /// unless the cluster has a secret.
    #[must_use]
    pub fn new(calls: Calls, copy: AuthCopy, has_secret: bool) -> Self {
        Self { calls, copy, has_secret }
    }

    fn check(
        &self,
        state: &AuthState,
        context: &Context,
        right: Right,
        request: &dyn Needs,
    ) -> Result<Option<Arc<Principal>>, Failure> {
        let caller = context.caller.clone().unwrap_or_default();
        self.calls.guard().check_by(state, &caller, right, request)
    }

    /// Commits an edit, and has every node take it.
    async fn publish<T>(
        &self,
        shared: &Arc<Shared>,
        context: &Context,
        edit: impl FnMut(&mut AuthState) -> Result<T, Failure>,
    ) -> Result<(AuthReport, T), Failure> {
        let (revision, result) = commit(shared, context, edit).await?;
        let silent_node_ids = self.copy.spread(shared, context, revision).await;
        Ok((AuthReport { revision, silent_node_ids }, result))
    }

    async fn change(
        &self,
        shared: &Arc<Shared>,
        context: &Context,
        change: Option<Change>,
    ) -> Result<wire::ChangeAuthResponse, Failure> {
        let unknown = || Failure::of(Reason::BadRequest, "the change is none that this node knows");
        let (change, guard) = (change.ok_or_else(unknown)?, self.calls.guard());
        let password = match &change {
            Change::AddUser(wire::AddUser { password, .. })
            | Change::SetPassword(wire::SetPassword { password, .. })
                if !password.is_empty() =>
            {
                Some(guard.hash(password).await?)
            }
            Change::Enable(true) => return self.enable(shared, context).await,
            _ => None,
        };
        let apply = |state: &mut AuthState| {
            self.check(state, context, Right::Security, &())?;
            change::apply(state, &change, password.clone(), SystemTime::now())
        };
        let (report, token) = self.publish(shared, context, apply).await?;
        Ok(wire::ChangeAuthResponse { report: Some(report), token })
    }

    async fn enable(
        &self,
        shared: &Arc<Shared>,
        context: &Context,
    ) -> Result<wire::ChangeAuthResponse, Failure> {
        let refused = |message: String| Failure::of(Reason::ChangeRefused, message);
        if !self.has_secret {
            return Err(refused(
                "the cluster has no secret, so anyone could bypass authentication by acting as a \
                 node; create one with `kvnode secret`, and restart all nodes with --secret-file \
                 and a separate peer port (see docs/security.md)"
                    .to_owned(),
            ));
        }
        let caller = self.calls.guard().identify(&context.caller.clone().unwrap_or_default());
        if !caller.is_ok_and(|principal| principal.has(Right::Security)) {
            return Err(refused(
                "you would be locked out: call as a user with the right `security` (kvctl user add \
                 NAME --role root, then kvctl login NAME or its certificate)"
                    .to_owned(),
            ));
        }
        let begin = |state: &mut AuthState| {
            change::apply(state, &Change::Enable(true), None, SystemTime::now())?;
            Ok(state.enabled_at)
        };
        let (prepared, began_at) = self.publish(shared, context, begin).await?;
        let silent = &prepared.silent_node_ids;
        let finish = |state: &mut AuthState| {
            if state.mode() == AuthMode::Enabling && state.enabled_at == began_at {
                let mode = if silent.is_empty() { AuthMode::Enabled } else { AuthMode::default() };
                state.set_mode(mode);
            }
            Ok(state.mode())
        };
        match self.publish(shared, context, finish).await? {
            (report, AuthMode::Enabled) => {
                Ok(wire::ChangeAuthResponse { report: Some(report), token: String::new() })
            }
            _ if silent.is_empty() => Err(refused("another call has changed the mode".to_owned())),
            _ => Err(refused(format!(
                "callers are not checked: no response from {}, which would let anyone in; start or \
                 remove these nodes first",
                silent.iter().map(|node| format!("n{node}")).collect::<Vec<_>>().join(", ")
            ))),
        }
    }
}

/// Commits an edit of the newest state; returns its revision. The edit may be called again.
pub(crate) async fn commit<T>(
    shared: &Arc<Shared>,
    context: &Context,
    mut edit: impl FnMut(&mut AuthState) -> Result<T, Failure>,
) -> Result<(u64, T), Failure> {
    let version = shared.map()?.cluster_version();
    if version < AUTH_LEVEL {
        let message = format!(
            "the cluster has version {version}, and users need {AUTH_LEVEL}; upgrade every node"
        );
        return Err(Failure::of(Reason::ChangeRefused, message));
    }
    loop {
        let (old, mut state) = records::read::<AuthState>(shared, context, AUTH_KEY, 0).await?;
        let result = edit(&mut state)?;
        change::seal(&mut state, SystemTime::now())?;
        if records::swap(shared, context, AUTH_KEY, old, state.encode_to_vec().into()).await? {
            return Ok((state.revision, result));
        }
    }
}

#[tonic::async_trait]
impl Auth for AuthService {
    async fn login(&self, call: Request<wire::LoginRequest>) -> Answer<wire::LoginResponse> {
        let guard = self.calls.guard();
        let run = async |shared: Arc<Shared>, context: Context, it: wire::LoginRequest| {
            let caller = context.caller.unwrap_or_default();
            let user = guard.verify(&caller, &it.user, &it.password).await?;
            let ttl = shared.config.login_ttl;
            Ok(wire::LoginResponse { token: guard.sign(&user, ttl)?, ttl: Some(duration(ttl)) })
        };
        self.calls.unary(call, run).await
    }

    async fn change_password(
        &self,
        call: Request<wire::ChangePasswordRequest>,
    ) -> Answer<wire::ChangePasswordResponse> {
        let guard = self.calls.guard();
        let run = async |shared: Arc<Shared>, context: Context, it: wire::ChangePasswordRequest| {
            let caller = context.caller.clone().unwrap_or_default();
            let known = guard.verify_slowly(&caller, &it.user, &it.password).await?;
            let new = guard.hash(&it.new_password).await?;
            let replace = |state: &mut AuthState| {
                // The copy that it was verified by may be older than this state.
                let user = state.users.iter_mut().find(|user| user.password == known.password);
                let changed = || Failure::of(Reason::Unauthenticated, "the password has changed");
                user.map(|user| user.password = Some(new.clone())).ok_or_else(changed)
            };
            let report = Some(self.publish(&shared, &context, replace).await?.0);
            Ok(wire::ChangePasswordResponse { report })
        };
        self.calls.unary(call, run).await
    }

    async fn who_am_i(&self, call: Request<wire::WhoAmIRequest>) -> Answer<wire::WhoAmIResponse> {
        let guard = self.calls.guard();
        let run = async |_, context: Context, _| {
            let known = guard.identify(&context.caller.unwrap_or_default());
            let (principal, grants) =
                known.map(|it| (it.name.clone(), it.grants().to_vec())).unwrap_or_default();
            Ok(wire::WhoAmIResponse {
                principal,
                grants,
                mode: guard.state().unwrap_or_default().mode,
            })
        };
        self.calls.unary(call, run).await
    }

    async fn get_auth(&self, call: Request<wire::GetAuthRequest>) -> Answer<wire::GetAuthResponse> {
        let run = async |shared: Arc<Shared>, context: Context, _| {
            let (_, state) = records::read(&shared, &context, AUTH_KEY, 0).await?;
            Ok(wire::GetAuthResponse { state: Some(change::without_secrets(state)) })
        };
        self.calls.unary(call, run).await
    }

    async fn change_auth(
        &self,
        call: Request<wire::ChangeAuthRequest>,
    ) -> Answer<wire::ChangeAuthResponse> {
        let run = async |shared: Arc<Shared>, context: Context, it: wire::ChangeAuthRequest| {
            self.change(&shared, &context, it.change).await
        };
        self.calls.unary(call, run).await
    }

    async fn change_grant(
        &self,
        call: Request<wire::ChangeGrantRequest>,
    ) -> Answer<wire::ChangeGrantResponse> {
        let run = async |shared: Arc<Shared>, context: Context, it: wire::ChangeGrantRequest| {
            let grant = |state: &mut AuthState| {
                let caller = self.check(state, &context, Right::Discover, &it)?;
                change::grant(state, &it, caller.as_deref())
            };
            let (report, ()) = self.publish(&shared, &context, grant).await?;
            Ok(wire::ChangeGrantResponse { report: Some(report) })
        };
        self.calls.unary(call, run).await
    }

    async fn get_audit_anchor(
        &self,
        call: Request<wire::GetAuditAnchorRequest>,
    ) -> Answer<wire::GetAuditAnchorResponse> {
        let run = async |shared: Arc<Shared>, context: Context, it: wire::GetAuditAnchorRequest| {
            let (_, anchor) = records::read(&shared, &context, &anchor::key(it.node_id), 0).await?;
            Ok(wire::GetAuditAnchorResponse { anchor: Some(anchor) })
        };
        self.calls.unary(call, run).await
    }
}
