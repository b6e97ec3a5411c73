//! Reads users and roles for a backup, and restores them from one.

use std::cell::RefCell;

use futures::TryStreamExt as _;
use quorate_archive::{Archive, Plan, format_time};
use quorate_client::api::{
    AuthConflict, AuthExport, AuthState, ImportAuthRequest, ImportAuthResponse,
};

use crate::error::{Error, Result};
use crate::transfer::{self, Cluster};

/// Their name among omissions.
pub(crate) const USERS: &str = "users and roles";

/// Exports a cluster's users again only after a change, because each export is audited as one.
#[derive(Default)]
pub(crate) struct Exporter(RefCell<Option<(AuthState, AuthExport)>>);

impl Exporter {
    pub async fn read(&self, cluster: &Cluster) -> transfer::Result<AuthExport> {
        // The state has no hashes, but its revision reveals a new one.
        let state = cluster.retry(|| cluster.client().auth()).await?;
        let export = match self.0.take().filter(|(known, _)| *known == state) {
            Some((_, export)) => export,
            None => cluster.retry(|| cluster.client().export_auth()).await?,
        };
        self.0.replace(Some((state, export.clone())));
        Ok(export)
    }
}

/// Adds the users and roles of a backup. Like the rest of a restore, it overwrites nothing.
pub(crate) async fn restore(
    cluster: &Cluster,
    archive: &Archive,
    plan: &Plan,
    dry_run: bool,
) -> Result<ImportAuthResponse> {
    let content = archive.read::<AuthExport>(plan.users.as_slice()).try_concat().await?.pop();
    if content.is_none() {
        // Older users may include revoked ones, so the operator has to choose them.
        let remedy = match archive.last_with_users(plan).await? {
            Some((chain, time)) => format!(
                "for the users and roles as of {}, use --only-users --chain {chain} --at {time}",
                format_time(time)
            ),
            None => "no earlier one has them either, so restore without users".to_owned(),
        };
        return Err(Error::Invalid(format!(
            "the backup as of {} was created without --users; {remedy}",
            format_time(plan.time)
        )));
    }
    let on_conflict = AuthConflict::Keep.into();
    let request = ImportAuthRequest { content, on_conflict, dry_run, ..Default::default() };
    Ok(cluster.retry(|| cluster.client().import_auth(request.clone())).await?)
}
