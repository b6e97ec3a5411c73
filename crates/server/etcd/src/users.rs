//! The Auth service, on the cluster's users and roles. Permissions are those in this keyspace.

use std::collections::BTreeMap;
use std::time::SystemTime;

use bytes::Bytes;
use quorate_auth::{change, separate};
use quorate_proto::etcd::EtcdError;
use quorate_proto::etcdserverpb::permission::Type;
use quorate_proto::etcdserverpb::{
    self as wire, AuthStatusRequest, AuthStatusResponse, AuthenticateRequest, AuthenticateResponse,
    Permission, ResponseHeader,
};
use quorate_proto::grant::{ALL_KEYSPACES, ROOT};
use quorate_proto::span::KeyRange;
use quorate_proto::v1::change_auth_request::Change;
use quorate_proto::v1::{
    AddUser, AuthMode, AuthState, ChangeRoles, Failure, Grant, PasswordHash, Reason, Right,
    SetPassword, User,
};
use quorate_service::auth::AuthService;
use tonic::Code;

use crate::keyspace::Call;
use crate::status::verbatim;

pub(crate) async fn auth_status(
    call: Call<'_>,
    _: AuthStatusRequest,
) -> Result<AuthStatusResponse, Failure> {
    let state = call.keyspace.middleware.guard().state().unwrap_or_default();
    let (enabled, auth_revision) = (state.mode() == AuthMode::Enabled, state.revision);
    Ok(AuthStatusResponse { header: call.plain_header().await?, enabled, auth_revision })
}

pub(crate) async fn enable_auth(
    call: Call<'_>,
    _: wire::AuthEnableRequest,
) -> Result<wire::AuthEnableResponse, Failure> {
    Ok(wire::AuthEnableResponse { header: confirm(&call, AuthMode::Enabled, "enable").await? })
}

pub(crate) async fn disable_auth(
    call: Call<'_>,
    _: wire::AuthDisableRequest,
) -> Result<wire::AuthDisableResponse, Failure> {
    let header = confirm(&call, AuthMode::Unspecified, "disable").await?;
    Ok(wire::AuthDisableResponse { header })
}

/// Fails unless authentication is in this mode already.
async fn confirm(
    call: &Call<'_>,
    mode: AuthMode,
    verb: &str,
) -> Result<Option<ResponseHeader>, Failure> {
    if read(call, |_| false).await?.mode() == mode {
        return call.plain_header().await;
    }
    let text =
        format!("etcdserver: authentication affects every keyspace, so run `kvctl auth {verb}`");
    Err(verbatim(Code::Unimplemented, &text))
}

pub(crate) async fn authenticate(
    call: Call<'_>,
    request: AuthenticateRequest,
) -> Result<AuthenticateResponse, Failure> {
    let authorizer = call.keyspace.middleware.guard();
    if authorizer.state().is_none_or(|state| state.mode() != AuthMode::Enabled) {
        return Err(EtcdError::AuthNotEnabled.into());
    }
    let caller = call.context.caller.clone().unwrap_or_default();
    let user = authorizer.verify_password(&caller, &request.name, &request.password).await;
    let user = user.map_err(|failure| match failure.reason() {
        Reason::Unauthenticated => EtcdError::AuthFailed.into(),
        _ => failure,
    })?;
    let token = authorizer.issue_token(&user, call.node_ctx.config.login_ttl)?;
    Ok(AuthenticateResponse { header: call.plain_header().await?, token })
}

pub(crate) async fn add_user(
    call: Call<'_>,
    request: wire::AuthUserAddRequest,
) -> Result<wire::AuthUserAddResponse, Failure> {
    if request.name.is_empty() {
        return Err(invalid("user name is empty"));
    }
    let password = match request.options.is_some_and(|it| it.no_password) {
        true => None,
        false => Some(hash(&call, &request.password, &request.hashed_password).await?),
    };
    let change = Change::AddUser(AddUser { user: request.name.clone(), ..AddUser::default() });
    let apply = |state: &mut AuthState| match user(state, &request.name) {
        Ok(_) => Err(refused("user name already exists")),
        Err(_) => apply(state, &change, password.clone()),
    };
    Ok(wire::AuthUserAddResponse { header: edit(&call, &apply).await? })
}

pub(crate) async fn get_user(
    call: Call<'_>,
    request: wire::AuthUserGetRequest,
) -> Result<wire::AuthUserGetResponse, Failure> {
    let state = read(&call, |caller| caller.name == request.name).await?;
    let roles = user(&state, &request.name)?.roles.clone();
    Ok(wire::AuthUserGetResponse { header: call.plain_header().await?, roles })
}

pub(crate) async fn list_users(
    call: Call<'_>,
    _: wire::AuthUserListRequest,
) -> Result<wire::AuthUserListResponse, Failure> {
    let users = read(&call, |_| false).await?.users.into_iter().map(|it| it.name).collect();
    Ok(wire::AuthUserListResponse { header: call.plain_header().await?, users })
}

pub(crate) async fn delete_user(
    call: Call<'_>,
    request: wire::AuthUserDeleteRequest,
) -> Result<wire::AuthUserDeleteResponse, Failure> {
    let apply = |state: &mut AuthState| {
        user(state, &request.name)?;
        apply(state, &Change::RemoveUser(request.name.clone()), None)
    };
    Ok(wire::AuthUserDeleteResponse { header: edit(&call, &apply).await? })
}

pub(crate) async fn set_password(
    call: Call<'_>,
    request: wire::AuthUserChangePasswordRequest,
) -> Result<wire::AuthUserChangePasswordResponse, Failure> {
    let password = hash(&call, &request.password, &request.hashed_password).await?;
    let apply = |state: &mut AuthState| {
        let user = user(state, &request.name)?.name.clone();
        let change = Change::SetPassword(SetPassword { user, ..SetPassword::default() });
        apply(state, &change, Some(password.clone()))
    };
    Ok(wire::AuthUserChangePasswordResponse { header: edit(&call, &apply).await? })
}

pub(crate) async fn grant_role(
    call: Call<'_>,
    request: wire::AuthUserGrantRoleRequest,
) -> Result<wire::AuthUserGrantRoleResponse, Failure> {
    let apply = |state: &mut AuthState| {
        let User { name, roles, .. } = user(state, &request.user)?;
        let user = name.clone();
        if request.role == ROOT && !roles.contains(&request.role) {
            return Err(refused(&format!(
                "the role root covers every keyspace, so run `kvctl user roles {user} --add root`"
            )));
        }
        grants(state, &request.role)?;
        let roles = ChangeRoles { user, add: vec![request.role.clone()], remove: Vec::new() };
        apply(state, &Change::ChangeRoles(roles), None)
    };
    Ok(wire::AuthUserGrantRoleResponse { header: edit(&call, &apply).await? })
}

pub(crate) async fn revoke_role(
    call: Call<'_>,
    request: wire::AuthUserRevokeRoleRequest,
) -> Result<wire::AuthUserRevokeRoleResponse, Failure> {
    let apply = |state: &mut AuthState| {
        if !user(state, &request.name)?.roles.contains(&request.role) {
            return Err(refused("role is not granted to the user"));
        }
        let (user, remove) = (request.name.clone(), vec![request.role.clone()]);
        apply(state, &Change::ChangeRoles(ChangeRoles { user, add: Vec::new(), remove }), None)
    };
    Ok(wire::AuthUserRevokeRoleResponse { header: edit(&call, &apply).await? })
}

pub(crate) async fn add_role(
    call: Call<'_>,
    request: wire::AuthRoleAddRequest,
) -> Result<wire::AuthRoleAddResponse, Failure> {
    let apply = |state: &mut AuthState| match grants(state, &request.name) {
        _ if request.name.is_empty() => Err(invalid("role name is empty")),
        // It is built in here, whereas etcd's setup adds it.
        _ if request.name == ROOT => Ok(()),
        Ok(_) => Err(refused("role name already exists")),
        Err(_) => apply(state, &Change::AddRole(request.name.clone()), None),
    };
    Ok(wire::AuthRoleAddResponse { header: edit(&call, &apply).await? })
}

pub(crate) async fn get_role(
    call: Call<'_>,
    request: wire::AuthRoleGetRequest,
) -> Result<wire::AuthRoleGetResponse, Failure> {
    let state = read(&call, |caller| caller.roles.contains(&request.role)).await?;
    let mut perm = permissions(&call, &grants(&state, &request.role)?);
    if request.role == ROOT {
        // As in etcd, whose clients print the key.
        perm.iter_mut().for_each(|all| all.key.clear());
    }
    Ok(wire::AuthRoleGetResponse { header: call.plain_header().await?, perm })
}

pub(crate) async fn list_roles(
    call: Call<'_>,
    _: wire::AuthRoleListRequest,
) -> Result<wire::AuthRoleListResponse, Failure> {
    let named = read(&call, |_| false).await?.roles.into_iter().map(|it| it.name);
    let mut roles: Vec<String> = named.chain([ROOT.to_owned()]).collect();
    roles.sort();
    Ok(wire::AuthRoleListResponse { header: call.plain_header().await?, roles })
}

pub(crate) async fn delete_role(
    call: Call<'_>,
    request: wire::AuthRoleDeleteRequest,
) -> Result<wire::AuthRoleDeleteResponse, Failure> {
    let apply = |state: &mut AuthState| {
        grants(state, &request.role)?;
        apply(state, &Change::RemoveRole(request.role.clone()), None)
    };
    Ok(wire::AuthRoleDeleteResponse { header: edit(&call, &apply).await? })
}

pub(crate) async fn grant(
    call: Call<'_>,
    request: wire::AuthRoleGrantPermissionRequest,
) -> Result<wire::AuthRoleGrantPermissionResponse, Failure> {
    let given = request.perm.ok_or_else(|| invalid("permission not given"))?;
    let kind = Type::try_from(given.perm_type).map_err(|_| invalid("invalid auth management"))?;
    let keys = keys_of(&given.key, &given.range_end);
    let apply = |state: &mut AuthState| match request.name.as_str() {
        ROOT => Ok(()),
        role => replace(state, role, &call, &keys, &native(&call, kind, &keys)),
    };
    Ok(wire::AuthRoleGrantPermissionResponse { header: edit(&call, &apply).await? })
}

pub(crate) async fn revoke(
    call: Call<'_>,
    request: wire::AuthRoleRevokePermissionRequest,
) -> Result<wire::AuthRoleRevokePermissionResponse, Failure> {
    let (role, keys) = (&request.role, keys_of(&request.key, &request.range_end));
    let is_named = |it: &Permission| keys_of(&it.key, &it.range_end) == keys;
    let apply = |state: &mut AuthState| {
        if !permissions(&call, &grants(state, role)?).iter().any(is_named) {
            return Err(refused("permission is not granted to the role"));
        }
        replace(state, role, &call, &keys, &[])
    };
    Ok(wire::AuthRoleRevokePermissionResponse { header: edit(&call, &apply).await? })
}

/// Replaces the permission on exactly these keys. As in etcd, overlapping ones stay.
fn replace(
    state: &mut AuthState,
    role: &str,
    call: &Call<'_>,
    keys: &KeyRange,
    new: &[Grant],
) -> Result<(), Failure> {
    let (had, old) = (grants(state, role)?, native(call, Type::Readwrite, keys));
    let lost = old.iter().filter(|it| it.right() != Right::Watch && !new.contains(it));
    let mut wildcards = lost.map(|it| it.clone().in_keyspace(ALL_KEYSPACES));
    if let Some(kept) = wildcards.find(|it| role != ROOT && had.contains(it)) {
        return Err(refused(&format!(
            "the role has {kept}, so change it with `kvctl revoke --keyspace '*'`"
        )));
    }
    change::replace_grants(state, role, &old, new)
}

/// Reads the state for a caller who has the right `security`, or whom the request `concerns`.
async fn read(call: &Call<'_>, concerns: impl Fn(&User) -> bool) -> Result<AuthState, Failure> {
    let state = AuthService::read(&call.node_ctx, &call.context).await?;
    match call.keyspace.middleware.guard().viewer(call.context.caller.as_deref())? {
        Some(it) if !it.has(Right::Security) && !user(&state, &it.name).is_ok_and(concerns) => {
            Err(EtcdError::PermissionDenied.into())
        }
        _ => Ok(state),
    }
}

async fn edit(
    call: &Call<'_>,
    apply: &(dyn Fn(&mut AuthState) -> Result<(), Failure> + Sync),
) -> Result<Option<ResponseHeader>, Failure> {
    // First, because nothing may fail after the change.
    let header = call.plain_header().await?;
    call.keyspace.auth.edit(&call.node_ctx, &call.context, apply).await?;
    Ok(header)
}

fn apply(
    state: &mut AuthState,
    change: &Change,
    password: Option<PasswordHash>,
) -> Result<(), Failure> {
    change::apply(state, change, password, SystemTime::now()).map(drop)
}

async fn hash(call: &Call<'_>, password: &str, hashed: &str) -> Result<PasswordHash, Failure> {
    if password.is_empty() && !hashed.is_empty() {
        return Err(invalid("bcrypt hashes are not accepted; send the password"));
    }
    call.keyspace.middleware.guard().hash_password(password).await
}

fn user<'s>(state: &'s AuthState, name: &str) -> Result<&'s User, Failure> {
    state.users.iter().find(|it| it.name == name).ok_or_else(|| refused("user name not found"))
}

fn grants(state: &AuthState, role: &str) -> Result<Vec<Grant>, Failure> {
    let everywhere = |right| Grant::of(right).in_keyspace(ALL_KEYSPACES);
    match separate::grants(state, role) {
        Some(grants) => Ok(grants.to_vec()),
        None if role == ROOT => Ok([Right::Read, Right::Write].map(everywhere).into()),
        None => Err(refused("role name not found")),
    }
}

/// No key is empty, so a range from the zero byte starts at the first key.
fn keys_of(key: &[u8], range_end: &[u8]) -> KeyRange {
    KeyRange::of(if key == [0] && !range_end.is_empty() { &[] } else { key }, range_end)
}

fn native(call: &Call<'_>, kind: Type, keys: &KeyRange) -> Vec<Grant> {
    let rights: &[Right] = match kind {
        Type::Read => &[Right::Read, Right::Watch],
        Type::Write => &[Right::Write],
        Type::Readwrite => &[Right::Read, Right::Watch, Right::Write],
    };
    let grant = |right: &Right| {
        let KeyRange { start, end } = keys.clone();
        Grant { start, end, ..Grant::of(*right) }.in_keyspace(&call.keyspace.name)
    };
    rights.iter().map(grant).collect()
}

/// Converts the grants that apply in the keyspace.
fn permissions(call: &Call<'_>, grants: &[Grant]) -> Vec<Permission> {
    let mut ranges = BTreeMap::new();
    for grant in
        grants.iter().filter(|it| [ALL_KEYSPACES, &call.keyspace.name].contains(&&*it.keyspace))
    {
        let kind = match grant.right() {
            Right::Read => Type::Read,
            Right::Write => Type::Write,
            _ => continue,
        };
        let known = ranges.entry((&grant.start, &grant.end)).or_insert(kind);
        *known = if *known == kind { kind } else { Type::Readwrite };
    }
    let bound = |key: &Bytes| if key.is_empty() { Bytes::from_static(&[0]) } else { key.clone() };
    let convert = |((start, end), kind): ((&Bytes, &Bytes), Type)| {
        let is_one_key = end.strip_suffix(&[0]) == Some(start);
        let range_end = if is_one_key { Bytes::new() } else { bound(end) };
        Permission { perm_type: kind.into(), key: bound(start), range_end }
    };
    ranges.into_iter().map(convert).collect()
}

fn refused(text: &str) -> Failure {
    verbatim(Code::FailedPrecondition, &format!("etcdserver: {text}"))
}

fn invalid(text: &str) -> Failure {
    verbatim(Code::InvalidArgument, &format!("etcdserver: {text}"))
}
