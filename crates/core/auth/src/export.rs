//! Exports users and roles, and imports them into another cluster.
//!
//! An export omits the signing keys and the users' tags, so that logins and write sessions stay
//! with their cluster. It also omits the mode, because enabling authentication involves every node.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use prost::Message;
use quorate_proto::grant::ROOT;
use quorate_proto::v1::{
    AuthConflict, AuthExport, AuthState, Failure, Grant, ImportAuthRequest, ImportAuthResponse,
    Reason, Role, StaticToken, User,
};

use crate::capacity::SizeLimit;
use crate::change::{ROLE_NAME, TOKEN_NAME, USER_NAME, bad_request, check_grant, check_name};
use crate::password::check_hash;
use crate::rights::Rights;
use crate::separate;

/// The number of conflicts that an error names.
const CONFLICTS_SHOWN: usize = 8;

const DEFAULT_LIMITS: &str = "default limits";

/// The start of the year 10000, which RFC 3339 cannot express.
const EXPIRY_END: Duration = Duration::from_secs(253_402_300_800);

/// Returns the part of the state that can move to another cluster.
#[must_use]
pub fn export(state: AuthState) -> AuthExport {
    // An import of any release merges the grants again.
    let as_given = |role: &Role| {
        let grants = separate::grants(&state, &role.name).unwrap_or_default().to_vec();
        Role { name: role.name.clone(), grants }
    };
    let roles = state.roles.iter().map(as_given).collect();
    let AuthState { mut users, limits, .. } = state;
    users.iter_mut().for_each(|user| user.tag.clear());
    AuthExport { users, roles, limits }
}

/// Merges an export into `state`, which must be discarded after an error.
///
/// # Errors
/// BAD_REQUEST for malformed content, CHANGE_REFUSED for an unresolved conflict, and TOO_LARGE if
/// the state is full.
pub fn import(
    state: &mut AuthState,
    request: &ImportAuthRequest,
) -> Result<ImportAuthResponse, Failure> {
    let on_conflict = AuthConflict::try_from(request.on_conflict)
        .map_err(|_| bad_request(format!("unknown on_conflict {}", request.on_conflict)))?;
    let content = request.content.clone();
    let content = content.ok_or_else(|| bad_request("the content is missing".to_owned()))?;
    let before = state.encoded_len();
    let response = ImportAuthResponse { mode: state.mode, ..ImportAuthResponse::default() };
    let mut merge = Merge { on_conflict, seen: BTreeSet::new(), response };

    let mut roles: BTreeMap<_, _> = state.roles.drain(..).map(|it| (it.name.clone(), it)).collect();
    let mut unmerged = Vec::new();
    for mut role in content.roles {
        check_name(&ROLE_NAME, &role.name, role.name == ROOT)?;
        let entry = format!("role {}", role.name);
        let given = normalize_role(&mut role).map_err(within(&entry))?;
        let is_same = on_conflict != AuthConflict::Keep && roles.get(&role.name) == Some(&role);
        if merge.takes(entry, roles.get(&role.name), &role)? || is_same {
            if given.len() > role.grants.len() || separate::is_kept(state, &role.name) {
                unmerged.push((role.name.clone(), given));
            }
            roles.insert(role.name.clone(), role);
        }
    }
    let mut users: BTreeMap<_, _> = state.users.drain(..).map(|it| (it.name.clone(), it)).collect();
    for mut user in content.users {
        check_name(&USER_NAME, &user.name, false)?;
        let (entry, existing) = (format!("user {}", user.name), users.get(&user.name));
        normalize_user(&mut user, &roles).map_err(within(&entry))?;
        let new_tag = || rand::random::<[u8; 16]>().to_vec().into();
        user.tag = existing.map_or_else(new_tag, |it| it.tag.clone());
        if merge.takes(entry, existing, &user)? {
            users.insert(user.name.clone(), user);
        }
    }
    if let Some(limits) = content.limits
        && merge.takes(DEFAULT_LIMITS.to_owned(), state.limits.as_ref(), &limits)?
    {
        state.limits = Some(limits);
    }
    (state.users, state.roles) = (users.into_values().collect(), roles.into_values().collect());
    unmerged.into_iter().for_each(|(name, given)| separate::set(state, &name, given));

    merge.find_surplus(state, request.prune);
    let response = merge.finish()?;
    check_tokens_are_distinct(&state.users)?;
    SizeLimit::Import.check(state, before)?;
    Ok(response)
}

/// Decides and records what happens to each imported entry.
struct Merge {
    on_conflict: AuthConflict,
    seen: BTreeSet<String>,
    response: ImportAuthResponse,
}

impl Merge {
    /// Returns whether `new` is to be stored.
    fn takes<T: PartialEq>(
        &mut self,
        entry: String,
        existing: Option<&T>,
        new: &T,
    ) -> Result<bool, Failure> {
        if !self.seen.insert(entry.clone()) {
            return Err(bad_request(format!("{entry} is listed twice")));
        }
        let replaces = self.on_conflict == AuthConflict::Replace;
        match existing {
            None => self.response.added.push(entry),
            Some(existing) if existing == new => self.response.unchanged += 1,
            Some(_) if replaces => self.response.replaced.push(entry),
            Some(_) => self.response.kept.push(entry),
        }
        Ok(existing.is_none() || replaces)
    }

    /// Records the entries that were not imported, and removes them if `prune` is set.
    fn find_surplus(&mut self, state: &mut AuthState, prune: bool) {
        let imported = |user: &&User| self.seen.contains(&format!("user {}", user.name));
        let in_use: BTreeSet<_> =
            state.users.iter().filter(imported).flat_map(|user| user.roles.clone()).collect();
        let mut stays = |entry: String| {
            let is_imported = self.seen.contains(&entry);
            self.response.surplus.extend((!is_imported).then_some(entry));
            is_imported || !prune
        };
        state.users.retain(|it| stays(format!("user {}", it.name)));
        state.roles.retain(|it| in_use.contains(&it.name) || stays(format!("role {}", it.name)));
        state.limits.take_if(|_| !stays(DEFAULT_LIMITS.to_owned()));
        self.response.pruned = prune;
    }

    fn finish(self) -> Result<ImportAuthResponse, Failure> {
        let conflicts = &self.response.kept;
        if conflicts.is_empty() || self.on_conflict == AuthConflict::Keep {
            return Ok(self.response);
        }
        let (shown, rest) = conflicts.split_at(conflicts.len().min(CONFLICTS_SHOWN));
        let more =
            if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
        let message = format!(
            "nothing is imported; choose --keep-existing or --replace for what differs in this \
             cluster: {}{more}",
            shown.join(", ")
        );
        Err(Failure::of(Reason::ChangeRefused, message))
    }
}

fn within(entry: &str) -> impl Fn(Failure) -> Failure {
    move |failure| bad_request(format!("{entry}: {}", failure.message))
}

/// Merges the grants of a role, and returns them as they were.
fn normalize_role(role: &mut Role) -> Result<Vec<Grant>, Failure> {
    role.grants.iter().try_for_each(check_grant)?;
    let grants = role.grants.iter().map(|grant| grant.clone().in_keyspace(&grant.keyspace));
    let given: Vec<Grant> = grants.collect();
    role.grants = Rights::of(given.clone()).grants().to_vec();
    Ok(given)
}

fn normalize_user(user: &mut User, roles: &BTreeMap<String, Role>) -> Result<(), Failure> {
    user.roles.sort();
    user.roles.dedup();
    if let Some(role) = user.roles.iter().find(|it| *it != ROOT && !roles.contains_key(*it)) {
        return Err(bad_request(format!("there is no role {role:?} in the import or the cluster")));
    }
    user.password.iter().try_for_each(check_hash).map_err(bad_request)?;
    let mut names = BTreeSet::new();
    for StaticToken { name, expires, digest } in &user.tokens {
        check_name(&TOKEN_NAME, name, !names.insert(name))?;
        let expires = expires.and_then(|time| SystemTime::try_from(time).ok());
        let valid = SystemTime::UNIX_EPOCH..SystemTime::UNIX_EPOCH + EXPIRY_END;
        if digest.len() != 32 || !expires.is_some_and(|time| valid.contains(&time)) {
            return Err(bad_request(format!(
                "token {name} needs a hash of 32 bytes, and an expiry between 1970 and 9999"
            )));
        }
    }
    Ok(())
}

/// A token is looked up by its hash, so a copy would change its user or outlive its revocation.
fn check_tokens_are_distinct(users: &[User]) -> Result<(), Failure> {
    let mut owners = BTreeMap::new();
    for user in users {
        for token in &user.tokens {
            if let Some(other) = owners.insert(&token.digest[..], &user.name) {
                return Err(bad_request(format!(
                    "token {} of {} has the same hash as a token of {other}",
                    token.name, user.name
                )));
            }
        }
    }
    Ok(())
}
