//! The Auth service.
//!
//! The auth state is a single key in the meta group. To change it, a node reads, edits and swaps
//! the [record](records), and then asks every node to refresh its [`cache`] before responding.
//!
//! Enabling authentication takes two such rounds, so that no node is left open. It is enforced only
//! after every node has seen the first round and therefore serves under a lease.

pub mod anchor;
pub mod cache;
pub mod records;

use std::collections::BTreeSet;
use std::sync::Arc;

use prost::Message;
use quorate_auth::{AUTH_KEY, Principal, RequiredPermissions, change, export};
use quorate_proto::grant::{ALL_KEYSPACES, ShownKey};
use quorate_proto::keyspace::is_default;
use quorate_proto::v1::auth_server::Auth;
use quorate_proto::v1::change_auth_request::Change;
use quorate_proto::v1::{self as wire, AuthMode, AuthReport, AuthState, Failure, Reason, Right};
use quorate_proto::version::{AUTH_LEVEL, KEYSPACE_LEVEL, SEPARATE_GRANTS_LEVEL};
use quorate_router::context::RequestContext;
use quorate_router::node_context::{NodeContext, duration};
use quorate_router::time::system_now;
use tonic::{Request, Response, Status};

use self::cache::AuthCache;
use crate::middleware::Middleware;

type RpcResult<T> = Result<Response<T>, Status>;

/// The Auth service of a node.
#[derive(Clone)]
pub struct AuthService {
    middleware: Middleware,
    cache: AuthCache,
    has_secret: bool,
}

impl AuthService {
    /// Creates the service. Authentication can be enabled only if the cluster has a secret.
    #[must_use]
    pub fn new(middleware: Middleware, cache: AuthCache, has_secret: bool) -> Self {
        Self { middleware, cache, has_secret }
    }

    fn check(
        &self,
        state: &AuthState,
        context: &RequestContext,
        right: Right,
        request: &dyn RequiredPermissions,
    ) -> Result<Option<Arc<Principal>>, Failure> {
        let caller = context.caller.clone().unwrap_or_default();
        self.middleware.guard().reauthorize(state, &caller, right, request)
    }

    /// Commits an edit and propagates it to every node.
    async fn publish<T>(
        &self,
        node_ctx: &Arc<NodeContext>,
        context: &RequestContext,
        edit: impl FnMut(&mut AuthState) -> Result<T, Failure>,
    ) -> Result<(AuthReport, T), Failure> {
        let (revision, result) = commit(node_ctx, context, edit).await?;
        let silent_node_ids = self.cache.propagate(node_ctx, context, revision).await;
        Ok((AuthReport { revision, silent_node_ids }, result))
    }

    /// Reads the latest state, without its secrets.
    ///
    /// # Errors
    /// The meta group is unavailable.
    pub async fn read(
        node_ctx: &Arc<NodeContext>,
        context: &RequestContext,
    ) -> Result<AuthState, Failure> {
        Ok(change::without_secrets(records::read(node_ctx, context, AUTH_KEY, 0).await?.1))
    }

    /// Commits and propagates an edit by a caller with the right `security`.
    ///
    /// # Errors
    /// The caller has lost that right, `edit` failed, or the meta group is unavailable.
    pub async fn edit<T>(
        &self,
        node_ctx: &Arc<NodeContext>,
        context: &RequestContext,
        mut edit: impl FnMut(&mut AuthState) -> Result<T, Failure>,
    ) -> Result<(AuthReport, T), Failure> {
        let checked = |state: &mut AuthState| {
            self.check(state, context, Right::Security, &())?;
            edit(state)
        };
        self.publish(node_ctx, context, checked).await
    }

    async fn change(
        &self,
        node_ctx: &Arc<NodeContext>,
        context: &RequestContext,
        change: Option<Change>,
    ) -> Result<wire::ChangeAuthResponse, Failure> {
        let unknown = || Failure::of(Reason::BadRequest, "the change is missing or unknown");
        let (change, authorizer) = (change.ok_or_else(unknown)?, self.middleware.guard());
        let password = match &change {
            Change::AddUser(wire::AddUser { password, .. })
            | Change::SetPassword(wire::SetPassword { password, .. })
                if !password.is_empty() =>
            {
                Some(authorizer.hash_password(password).await?)
            }
            Change::Enable(true) => return self.enable(node_ctx, context).await,
            _ => None,
        };
        let apply = |state: &mut AuthState| {
            change::apply(state, &change, password.clone(), system_now(node_ctx))
        };
        let (report, token) = self.edit(node_ctx, context, apply).await?;
        Ok(wire::ChangeAuthResponse { report: Some(report), token })
    }

    async fn import(
        &self,
        node_ctx: &Arc<NodeContext>,
        context: &RequestContext,
        request: &wire::ImportAuthRequest,
    ) -> Result<wire::ImportAuthResponse, Failure> {
        let grants = request.content.iter().flat_map(|it| &it.roles).flat_map(|it| &it.grants);
        let missing_keyspaces = missing_keyspaces(node_ctx.map()?.proto(), grants)?;
        let refused = |message: &str| Failure::of(Reason::ChangeRefused, message);
        let merge = |state: &mut AuthState| {
            self.check(state, context, Right::Security, &())?;
            let response = export::import(state, request)?;
            let removes = response.pruned && !response.surplus.is_empty();
            // In this mode the caller is not identified, so a lockout would go unnoticed.
            if state.mode() == AuthMode::Enabling && (removes || !response.replaced.is_empty()) {
                return Err(refused("enabling has not ended; run `kvctl auth enable` first"));
            }
            self.check(state, context, Right::Security, &()).map_err(|_| {
                refused(if removes {
                    "you would be locked out: the import removes your user, replaces your \
                     credentials or takes your right `security`; act as a user that it contains"
                } else {
                    "you would be locked out: the import replaces your credentials or takes your \
                     right `security`; use --keep-existing, or import as another user"
                })
            })?;
            Ok(response)
        };
        let (report, response) = if request.dry_run {
            let (_, mut state) = records::read(node_ctx, context, AUTH_KEY, 0).await?;
            let response = merge(&mut state)?;
            change::finalize(&mut state, system_now(node_ctx))?;
            (None, response)
        } else {
            let (report, response) = self.publish(node_ctx, context, merge).await?;
            (Some(report), response)
        };
        Ok(wire::ImportAuthResponse { report, missing_keyspaces, ..response })
    }

    async fn enable(
        &self,
        node_ctx: &Arc<NodeContext>,
        context: &RequestContext,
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
        let caller = self.middleware.guard().identify(&context.caller.clone().unwrap_or_default());
        if !caller.is_ok_and(|principal| principal.has(Right::Security)) {
            return Err(refused(
                "you would be locked out: call as a user with the right `security` (kvctl user add \
                 NAME --role root, then kvctl login NAME or its certificate)"
                    .to_owned(),
            ));
        }
        let begin = |state: &mut AuthState| {
            change::apply(state, &Change::Enable(true), None, system_now(node_ctx))?;
            Ok(state.enabled_at)
        };
        let (prepared, began_at) = self.publish(node_ctx, context, begin).await?;
        let silent = &prepared.silent_node_ids;
        let finish = |state: &mut AuthState| {
            if state.mode() == AuthMode::Enabling && state.enabled_at == began_at {
                let mode = if silent.is_empty() { AuthMode::Enabled } else { AuthMode::default() };
                state.set_mode(mode);
            }
            Ok(state.mode())
        };
        match self.publish(node_ctx, context, finish).await? {
            (report, AuthMode::Enabled) => {
                Ok(wire::ChangeAuthResponse { report: Some(report), token: String::new() })
            }
            _ if silent.is_empty() => Err(refused("another call has changed the mode".to_owned())),
            _ => Err(refused(format!(
                "cannot enable authentication: no response from {}, which would let anyone in; \
                 start or remove these nodes first",
                silent.iter().map(|node| format!("n{node}")).collect::<Vec<_>>().join(", ")
            ))),
        }
    }
}

/// Commits an edit of the latest state and returns the new revision. `edit` is rerun on a conflict.
pub(crate) async fn commit<T>(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    mut edit: impl FnMut(&mut AuthState) -> Result<T, Failure>,
) -> Result<(u64, T), Failure> {
    let version = node_ctx.map()?.cluster_version();
    if version < AUTH_LEVEL {
        let message = format!(
            "the cluster has version {version}, and users need {AUTH_LEVEL}; upgrade every node"
        );
        return Err(Failure::of(Reason::ChangeRefused, message));
    }
    loop {
        let (old, mut state) = records::read::<AuthState>(node_ctx, context, AUTH_KEY, 0).await?;
        let result = edit(&mut state)?;
        change::finalize(&mut state, system_now(node_ctx))?;
        if version < SEPARATE_GRANTS_LEVEL {
            state.separate_grants.clear();
        }
        if records::swap(node_ctx, context, AUTH_KEY, old, state.encode_to_vec().into()).await? {
            return Ok((state.revision, result));
        }
    }
}

/// Checks the keyspaces that grants name. A revocation may name one that has been dropped.
fn check_keyspaces(
    map: &wire::ClusterMap,
    request: &wire::ChangeGrantRequest,
) -> Result<(), Failure> {
    match missing_keyspaces(map, request.grants.iter())?.first() {
        Some(name) if !request.revoke => {
            let name = ShownKey(name.as_bytes());
            let message = format!("there is no keyspace {name} (kvctl keyspace create)");
            Err(Failure::of(Reason::BadKeyspace, message))
        }
        _ => Ok(()),
    }
}

/// Returns the keyspaces that grants name and that do not exist.
fn missing_keyspaces<'a>(
    map: &wire::ClusterMap,
    grants: impl Iterator<Item = &'a wire::Grant>,
) -> Result<Vec<String>, Failure> {
    let mut missing = BTreeSet::new();
    for name in grants.map(|it| &it.keyspace).filter(|name| !is_default(name)) {
        // An older node would apply the grant to the default keyspace.
        if map.cluster_version < KEYSPACE_LEVEL {
            let message = format!(
                "the cluster has version {}, and grants in keyspaces need {KEYSPACE_LEVEL}; \
                 upgrade every node",
                map.cluster_version
            );
            return Err(Failure::of(Reason::NotOffered, message));
        }
        if name != ALL_KEYSPACES && map.keyspace_named(name).is_none() {
            missing.insert(name);
        }
    }
    Ok(missing.into_iter().cloned().collect())
}

#[tonic::async_trait]
impl Auth for AuthService {
    async fn login(&self, call: Request<wire::LoginRequest>) -> RpcResult<wire::LoginResponse> {
        let authorizer = self.middleware.guard();
        let run =
            async |node_ctx: Arc<NodeContext>, context: RequestContext, it: wire::LoginRequest| {
                let caller = context.caller.unwrap_or_default();
                let user = authorizer.verify_password(&caller, &it.user, &it.password).await?;
                let ttl = node_ctx.config.login_ttl;
                Ok(wire::LoginResponse {
                    token: authorizer.issue_token(&user, ttl)?,
                    ttl: Some(duration(ttl)),
                })
            };
        self.middleware.unary(call, run).await
    }

    async fn change_password(
        &self,
        call: Request<wire::ChangePasswordRequest>,
    ) -> RpcResult<wire::ChangePasswordResponse> {
        let authorizer = self.middleware.guard();
        let run = async |node_ctx: Arc<NodeContext>,
                         context: RequestContext,
                         it: wire::ChangePasswordRequest| {
            let caller = context.caller.clone().unwrap_or_default();
            let known =
                authorizer.verify_password_throttled(&caller, &it.user, &it.password).await?;
            let new = authorizer.hash_password(&it.new_password).await?;
            let replace = |state: &mut AuthState| {
                // The password was verified against the cache, which may be older than this state.
                let user = state.users.iter_mut().find(|user| user.password == known.password);
                let changed = || Failure::of(Reason::Unauthenticated, "the password has changed");
                user.map(|user| user.password = Some(new.clone())).ok_or_else(changed)
            };
            let report = Some(self.publish(&node_ctx, &context, replace).await?.0);
            Ok(wire::ChangePasswordResponse { report })
        };
        self.middleware.unary(call, run).await
    }

    async fn who_am_i(
        &self,
        call: Request<wire::WhoAmIRequest>,
    ) -> RpcResult<wire::WhoAmIResponse> {
        let authorizer = self.middleware.guard();
        let run = async |_, context: RequestContext, _| {
            let known = authorizer.identify(&context.caller.unwrap_or_default());
            let (principal, mut grants) =
                known.map(|it| (it.name.clone(), it.grants().to_vec())).unwrap_or_default();
            // Without named keyspaces, these would only repeat the default keyspace's grants.
            if self.middleware.map().is_none_or(|map| map.proto().keyspace_shards.is_empty()) {
                grants.retain(|grant| grant.keyspace != ALL_KEYSPACES);
            }
            Ok(wire::WhoAmIResponse {
                principal,
                grants,
                mode: authorizer.state().unwrap_or_default().mode,
            })
        };
        self.middleware.unary(call, run).await
    }

    async fn get_auth(
        &self,
        call: Request<wire::GetAuthRequest>,
    ) -> RpcResult<wire::GetAuthResponse> {
        let run = async |node_ctx: Arc<NodeContext>, context: RequestContext, _| {
            Ok(wire::GetAuthResponse { state: Some(Self::read(&node_ctx, &context).await?) })
        };
        self.middleware.unary(call, run).await
    }

    async fn change_auth(
        &self,
        call: Request<wire::ChangeAuthRequest>,
    ) -> RpcResult<wire::ChangeAuthResponse> {
        let run = async |node_ctx: Arc<NodeContext>,
                         context: RequestContext,
                         it: wire::ChangeAuthRequest| {
            self.change(&node_ctx, &context, it.change).await
        };
        self.middleware.unary(call, run).await
    }

    async fn change_grant(
        &self,
        call: Request<wire::ChangeGrantRequest>,
    ) -> RpcResult<wire::ChangeGrantResponse> {
        let run = async |node_ctx: Arc<NodeContext>,
                         context: RequestContext,
                         it: wire::ChangeGrantRequest| {
            check_keyspaces(node_ctx.map()?.proto(), &it)?;
            let grant = |state: &mut AuthState| {
                let caller = self.check(state, &context, Right::Discover, &it)?;
                change::grant(state, &it, caller.as_deref())
            };
            let (report, ()) = self.publish(&node_ctx, &context, grant).await?;
            Ok(wire::ChangeGrantResponse { report: Some(report) })
        };
        self.middleware.unary(call, run).await
    }

    async fn export_auth(
        &self,
        call: Request<wire::ExportAuthRequest>,
    ) -> RpcResult<wire::ExportAuthResponse> {
        let run = async |node_ctx: Arc<NodeContext>, context: RequestContext, _| {
            let (_, state) = records::read(&node_ctx, &context, AUTH_KEY, 0).await?;
            self.check(&state, &context, Right::Security, &())?;
            Ok(wire::ExportAuthResponse { content: Some(export::export(state)) })
        };
        self.middleware.unary(call, run).await
    }

    async fn import_auth(
        &self,
        call: Request<wire::ImportAuthRequest>,
    ) -> RpcResult<wire::ImportAuthResponse> {
        let run = async |node_ctx: Arc<NodeContext>,
                         context: RequestContext,
                         it: wire::ImportAuthRequest| {
            self.import(&node_ctx, &context, &it).await
        };
        self.middleware.unary(call, run).await
    }

    async fn get_audit_anchor(
        &self,
        call: Request<wire::GetAuditAnchorRequest>,
    ) -> RpcResult<wire::GetAuditAnchorResponse> {
        let run = async |node_ctx: Arc<NodeContext>,
                         context: RequestContext,
                         it: wire::GetAuditAnchorRequest| {
            let (_, anchor) =
                records::read(&node_ctx, &context, &anchor::key(it.node_id), 0).await?;
            Ok(wire::GetAuditAnchorResponse { anchor: Some(anchor) })
        };
        self.middleware.unary(call, run).await
    }
}
