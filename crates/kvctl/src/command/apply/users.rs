//! Plans the changes of roles and users.

use quorate_client::Client;
use quorate_client::api::change_auth_request::Change;

use super::file::WantedUser;
use super::{Plan, Step};
use crate::failure::{Failure, Result};
use crate::wire::{
    AddUser, AuthConflict, AuthExport, ChangeRoles, ImportAuthRequest, Role, SetPassword, User,
};

impl Plan {
    /// Roles are replaced together. Users are edited instead, because replacing one could bring
    /// back an API token that has just been revoked.
    pub(super) async fn add_auth(
        &mut self,
        client: &Client,
        roles: Vec<Role>,
        users: Vec<WantedUser>,
    ) -> Result<()> {
        if roles.is_empty() && users.is_empty() {
            return Ok(());
        }
        let mut existing = client.export_auth().await?;
        let import = |users: Vec<User>, dry_run| ImportAuthRequest {
            content: Some(AuthExport { roles: roles.clone(), users, limits: None }),
            on_conflict: AuthConflict::Replace.into(),
            dry_run,
            ..ImportAuthRequest::default()
        };
        // With the users, the dry run also checks their names and roles.
        let outline = |it: &WantedUser| User {
            name: it.name.clone(),
            roles: it.roles.clone(),
            ..existing.users.iter().find(|old| old.name == it.name).cloned().unwrap_or_default()
        };
        let checked = client.import_auth(import(users.iter().map(outline).collect(), true)).await?;
        self.missing_keyspaces = checked.missing_keyspaces;
        let added = checked.added.iter().map(|it| format!("{it} is added"));
        let all = added.chain(checked.replaced.iter().map(|it| format!("{it} gets other grants")));
        let descriptions: Vec<String> = all.filter(|it| it.starts_with("role ")).collect();
        if !descriptions.is_empty() {
            self.steps.push((descriptions, Step::Roles(import(Vec::new(), false))));
        }
        let mut changes = Vec::new();
        for user in users {
            let old = existing.users.extract_if(.., |it| it.name == user.name).next();
            changes.extend(user_changes(user, old).await?);
        }
        // The caller's own login or rights may end with one of the later changes.
        changes.sort_by_key(|(_, change)| match change {
            Change::ChangeRoles(it) => !it.remove.is_empty(),
            other => matches!(other, Change::SetPassword(_)),
        });
        self.steps.extend(changes.into_iter().map(|(text, it)| (vec![text], Step::User(it))));
        existing.roles.retain(|old| roles.iter().all(|it| it.name != old.name));
        self.unlisted.extend(existing.roles.iter().map(|it| format!("role {}", it.name)));
        self.unlisted.extend(existing.users.iter().map(|it| format!("user {}", it.name)));
        Ok(())
    }
}

async fn user_changes(wanted: WantedUser, old: Option<User>) -> Result<Vec<(String, Change)>> {
    let WantedUser { name: user, roles, mut password } = wanted;
    if let Some(given) = &password {
        // Setting the same password again would end the user's logins.
        let stored = old.as_ref().and_then(|it| it.password.as_ref());
        let matches = quorate_auth::is_same_password(stored, given).await;
        if matches.map_err(|it| Failure::usage(format!("user {user}: {}", it.message)))? {
            password = None;
        }
    }
    let Some(old) = old else {
        let (text, password) = (format!("user {user} is added"), password.unwrap_or_default());
        return Ok(vec![(text, Change::AddUser(AddUser { user, password, roles }))]);
    };
    let without = |all: &[String], other: &[String]| -> Vec<String> {
        all.iter().filter(|role| !other.contains(role)).cloned().collect()
    };
    let (add, remove) = (without(&roles, &old.roles), without(&old.roles, &roles));
    let mut changes = Vec::new();
    if !add.is_empty() || !remove.is_empty() {
        let (new, former) = (roles.join(", "), old.roles.join(", "));
        let text = format!("user {user} gets the roles [{new}] instead of [{former}]");
        changes.push((text, Change::ChangeRoles(ChangeRoles { user: user.clone(), add, remove })));
    }
    if let Some(password) = password {
        let text = format!("user {user} gets a new password");
        changes.push((text, Change::SetPassword(SetPassword { user, password })));
    }
    Ok(changes)
}
