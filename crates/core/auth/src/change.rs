//! Edits to the auth state.
//!
//! Each function edits a copy, which must be discarded after an error. [`finalize`] then validates
//! the result and assigns its revision.

use std::time::{Duration, SystemTime};

use prost::Message;
use quorate_proto::duration::non_negative;
use quorate_proto::grant::{ALL_KEYSPACES, ROOT};
use quorate_proto::keyspace::{is_default, is_valid_name};
use quorate_proto::limits::KEY_BYTES_MAX;
use quorate_proto::v1::change_auth_request::Change;
use quorate_proto::v1::{
    AuthMode, AuthState, ChangeGrantRequest, ChangeToken, Failure, Grant, PasswordHash, Reason,
    Right, Role, SigningKey, StaticToken, User,
};

use crate::capacity::SizeLimit;
use crate::policy::{Principal, rights_of};
use crate::rights::Rights;
use crate::{separate, token};

const TOKEN_TTL_MAX: Duration = Duration::from_secs(3_653 * 24 * 3_600);
/// The age at which a signing key is rotated. The old key is kept for another such period, which
/// outlasts any login token.
const KEY_AGE: Duration = Duration::from_secs(24 * 3_600);

/// The syntax of one kind of name.
pub(crate) struct NameRule {
    kind: &'static str,
    bytes_max: usize,
    /// The characters allowed besides ASCII letters and digits, separated by spaces.
    symbols: &'static str,
}

pub(crate) const USER_NAME: NameRule = NameRule { kind: "user", bytes_max: 64, symbols: "- _ . @" };
pub(crate) const TOKEN_NAME: NameRule = NameRule { kind: "token", ..USER_NAME };
/// Identity providers choose role names, such as `system:serviceaccount:NS:NAME` or `/team/dev`.
pub(crate) const ROLE_NAME: NameRule =
    NameRule { kind: "role", bytes_max: 512, symbols: "- _ . @ : / |" };

/// Applies a change. `password` is the hash of its password, if it has one. Enabling authentication
/// only enters the `Enabling` mode. Returns the created token, or an empty string.
///
/// # Errors
/// BAD_REQUEST for a name that is malformed, taken or unknown; TOO_LARGE if the state is full.
pub fn apply(
    state: &mut AuthState,
    change: &Change,
    password: Option<PasswordHash>,
    now: SystemTime,
) -> Result<String, Failure> {
    let (before, mut token) = (state.encoded_len(), String::new());
    match change {
        Change::AddUser(new) => {
            check_name(&USER_NAME, &new.user, state.users.iter().any(|it| it.name == new.user))?;
            let tag = rand::random::<[u8; 16]>().to_vec().into();
            state.users.push(User { name: new.user.clone(), password, tag, ..User::default() });
            change_roles(state, &new.user, &new.roles, &[])?;
        }
        Change::RemoveUser(name) => {
            user(state, name)?;
            state.users.retain(|user| user.name != *name);
        }
        Change::SetPassword(it) => user(state, &it.user)?.password = password,
        Change::ChangeRoles(it) => change_roles(state, &it.user, &it.add, &it.remove)?,
        Change::AddRole(name) => {
            check_name(&ROLE_NAME, name, name == ROOT || role(state, name).is_ok())?;
            state.roles.push(Role { name: name.clone(), grants: Vec::new() });
        }
        Change::RemoveRole(name) => {
            role(state, name)?;
            state.roles.retain(|role| role.name != *name);
            state.users.iter_mut().for_each(|user| user.roles.retain(|role| role != name));
        }
        Change::SetLimits(it) if it.user.is_empty() => state.limits = it.limits,
        Change::SetLimits(it) => user(state, &it.user)?.limits = it.limits,
        Change::CreateToken(it) => token = create_token(user(state, &it.user)?, it, now)?,
        Change::RevokeToken(it) => {
            let tokens = &mut user(state, &it.user)?.tokens;
            let at = tokens.iter().position(|token| token.name == it.name);
            tokens.remove(
                at.ok_or_else(|| bad_request(format!("{} has no token {:?}", it.user, it.name)))?,
            );
        }
        Change::Enable(true) if state.mode() == AuthMode::Enabled => {}
        Change::Enable(true) => {
            state.set_mode(AuthMode::Enabling);
            state.enabled_at = state.revision + 1;
        }
        Change::Enable(false) => state.set_mode(AuthMode::Unspecified),
        Change::RotateKey(_) => state.keys.clear(),
    }
    match change {
        // The mode has a bounded size.
        Change::Enable(_) => {}
        Change::SetLimits(_) => SizeLimit::Restriction.check(state, before)?,
        _ => SizeLimit::Addition.check(state, before)?,
    }
    Ok(token)
}

/// Grants or revokes a role's permissions. `caller` is `None` while authentication is disabled.
///
/// # Errors
/// BAD_REQUEST for an unknown or built-in role, or a malformed grant; TOO_LARGE if the state, or
/// the caller's share of it, is full.
pub fn grant(
    state: &mut AuthState,
    request: &ChangeGrantRequest,
    caller: Option<&Principal>,
) -> Result<(), Failure> {
    if request.grants.is_empty() {
        return Err(bad_request("at least one right must be given".to_owned()));
    }
    request.grants.iter().try_for_each(check_grant)?;
    let before = state.encoded_len();
    let given = separate::after(state, request);
    let role = role(state, &request.role)?;
    let had = std::mem::take(&mut role.grants);
    let named = request.grants.iter().map(|grant| grant.clone().in_keyspace(&grant.keyspace));
    let rights = match request.revoke {
        true => revoke(Rights::of(had), &Rights::of(named))?,
        false => Rights::of(had.into_iter().chain(named)),
    };
    role.grants = rights.grants().to_vec();
    given.into_iter().for_each(|given| separate::set(state, &request.role, given));
    let budget = match caller {
        Some(admin) if !admin.has(Right::Security) => SizeLimit::Delegated(admin),
        _ if request.revoke => SizeLimit::Restriction,
        _ => SizeLimit::Addition,
    };
    budget.check(state, before)
}

/// Removes those of a role's [separate] grants that equal one in `old`, and adds `new`.
///
/// # Errors
/// BAD_REQUEST for an unknown or built-in role, or a malformed grant; TOO_LARGE if the state is
/// full.
pub fn replace_grants(
    state: &mut AuthState,
    name: &str,
    old: &[Grant],
    new: &[Grant],
) -> Result<(), Failure> {
    new.iter().try_for_each(check_grant)?;
    let before = state.encoded_len();
    let had = separate::grants(state, name).unwrap_or_default();
    let given: Vec<Grant> = had.iter().filter(|it| !old.contains(it)).chain(new).cloned().collect();
    role(state, name)?.grants = Rights::of(given.clone()).grants().to_vec();
    separate::set(state, name, given);
    let limit = if new.is_empty() { SizeLimit::Restriction } else { SizeLimit::Addition };
    limit.check(state, before)
}

/// Fails if a grant for all keyspaces would still give one of the revoked permissions.
fn revoke(had: Rights, taken: &Rights) -> Result<Rights, Failure> {
    let left = had.without(taken);
    match taken.grants().iter().find_map(|range| left.wildcard_overlapping(range)) {
        None => Ok(left),
        Some(grant) => Err(bad_request(format!(
            "the role has {grant}, from which one keyspace cannot be excepted; revoke it with \
             --keyspace '*', and grant it in the other keyspaces"
        ))),
    }
}

/// Returns whether the signing key is due for rotation, which [`finalize`] performs.
#[must_use]
pub fn is_key_due(state: &AuthState, now: SystemTime) -> bool {
    let made = state.keys.last().and_then(|key| SystemTime::try_from(key.made?).ok());
    made.is_none_or(|made| made + KEY_AGE <= now)
}

/// Finalizes an edited state as the next revision.
///
/// # Errors
/// CHANGE_REFUSED if no user would be left to administer it.
pub fn finalize(state: &mut AuthState, now: SystemTime) -> Result<(), Failure> {
    state.revision += 1;
    state.users.sort_by(|one, other| one.name.cmp(&other.name));
    state.roles.sort_by(|one, other| one.name.cmp(&other.name));
    separate::prune(state);
    if is_key_due(state, now) {
        state.keys.drain(..state.keys.len().saturating_sub(1));
        let secret = rand::random::<[u8; 32]>().to_vec().into();
        state.keys.push(SigningKey { secret, made: Some(now.into()) });
    }
    let security = Grant::of(Right::Security);
    let administers = |user: &User| rights_of(state, &user.roles).allow_range(&security);
    if state.mode() != AuthMode::Unspecified && !state.users.iter().any(administers) {
        let message = "no user would have the right `security`, which is needed to change users or \
                       roles; add one first (kvctl user add NAME --role root)";
        return Err(Failure::of(Reason::ChangeRefused, message));
    }
    Ok(())
}

/// Removes keys, salts and hashes, so that the state can be returned to clients.
#[must_use]
pub fn without_secrets(mut state: AuthState) -> AuthState {
    state.keys.iter_mut().for_each(|key| key.secret.clear());
    for user in &mut state.users {
        user.tokens.iter_mut().for_each(|token| token.digest.clear());
        if let Some(password) = &mut user.password {
            password.salt.clear();
            password.hash.clear();
        }
    }
    state
}

fn change_roles(
    state: &mut AuthState,
    name: &str,
    add: &[String],
    remove: &[String],
) -> Result<(), Failure> {
    for name in add.iter().chain(remove).filter(|name| *name != ROOT) {
        role(state, name)?;
    }
    let roles = &mut user(state, name)?.roles;
    roles.extend_from_slice(add);
    roles.retain(|role| !remove.contains(role));
    roles.sort();
    roles.dedup();
    Ok(())
}

fn create_token(user: &mut User, new: &ChangeToken, now: SystemTime) -> Result<String, Failure> {
    check_name(&TOKEN_NAME, &new.name, user.tokens.iter().any(|token| token.name == new.name))?;
    let ttl = new.ttl.and_then(non_negative);
    let ttl = ttl.filter(|ttl| !ttl.is_zero() && *ttl <= TOKEN_TTL_MAX);
    let ttl = ttl
        .ok_or_else(|| bad_request("a token needs a time to live of up to ten years".to_owned()))?;
    let token = token::generate();
    let digest = token::digest(token.as_bytes()).to_vec().into();
    let expires = Some((now + ttl).into());
    user.tokens.push(StaticToken { name: new.name.clone(), expires, digest });
    Ok(token)
}

pub(crate) fn check_grant(grant: &Grant) -> Result<(), Failure> {
    let Grant { start, end, keyspace, .. } = grant;
    let reason = match grant.right() {
        Right::Unspecified => format!("unknown right {}", grant.right),
        _ if !is_default(keyspace) && keyspace != ALL_KEYSPACES && !is_valid_name(keyspace) => {
            "the keyspace of a grant must be * or 1 to 64 of a-z 0-9 - _".to_owned()
        }
        right if !right.is_key_scoped() && *grant != Grant::of(right) => {
            format!(
                "the right `{}` applies to the whole cluster, and takes no keys or keyspace",
                right.name()
            )
        }
        _ if start.len().max(end.len()) > KEY_BYTES_MAX + 1 => {
            format!("the keys of a grant are limited to {KEY_BYTES_MAX} bytes")
        }
        _ if !end.is_empty() && end <= start => "invalid range: start must be less than end".into(),
        _ => return Ok(()),
    };
    Err(bad_request(reason))
}

pub(crate) fn check_name(rule: &NameRule, name: &str, is_taken: bool) -> Result<(), Failure> {
    let NameRule { kind, bytes_max, symbols } = *rule;
    let is_legal = |c: char| c.is_ascii_alphanumeric() || (c != ' ' && symbols.contains(c));
    if !(1..=bytes_max).contains(&name.len()) || !name.chars().all(is_legal) {
        return Err(bad_request(format!(
            "a {kind} name must be 1 to {bytes_max} of a-z A-Z 0-9 {symbols}, not {name:?}"
        )));
    }
    if is_taken { Err(bad_request(format!("{kind} {name} already exists"))) } else { Ok(()) }
}

fn user<'a>(state: &'a mut AuthState, name: &str) -> Result<&'a mut User, Failure> {
    let found = state.users.iter_mut().find(|user| user.name == name);
    found.ok_or_else(|| bad_request(format!("there is no user {name:?} (kvctl user add)")))
}

fn role<'a>(state: &'a mut AuthState, name: &str) -> Result<&'a mut Role, Failure> {
    state.roles.iter_mut().find(|role| role.name == name).ok_or_else(|| match name {
        ROOT => bad_request(format!("the role {ROOT} is built in, and cannot be changed")),
        _ => bad_request(format!("there is no role {name:?} (kvctl role add)")),
    })
}

pub(crate) fn bad_request(message: String) -> Failure {
    Failure::of(Reason::BadRequest, message)
}
