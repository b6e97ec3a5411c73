//! Makes the users and roles of a standby equal to those of its source.

use std::time::{Duration, Instant};

use quorate_client::api::{
    AuthConflict, AuthExport, AuthMode, ImportAuthRequest, ImportAuthResponse,
};

use crate::error::{Error, Result};
use crate::mirror::config::{EventKind, Mirror};
use crate::mirror::session::Session;
use crate::transfer::Error::Client as Rejected;
use crate::users::Exporter;

/// The time between comparisons.
const INTERVAL: Duration = Duration::from_secs(2);
/// The same after a refusal, which is reported each time.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The state of the copying. Nothing is done unless [`Mirror::users`] is set.
#[derive(Default)]
pub(crate) struct Users {
    source: Exporter,
    standby: Exporter,
    /// The exports of both sides when they last needed no import.
    settled: Option<[AuthExport; 2]>,
    due: Option<Instant>,
}

impl Users {
    /// Finds a missing right or a lockout before anything has changed.
    pub async fn check(mirror: &Mirror<'_>) -> Result<()> {
        if !mirror.users {
            return Ok(());
        }
        let (request, kept) = request(mirror, &Self::default().read(mirror).await?).await?;
        if import(mirror, request, true).await?.mode() != AuthMode::Enabled {
            let message = "auth is disabled in the standby; enforce it with `kvctl auth enable`";
            mirror.emit(EventKind::Omitted, None, message);
        }
        report_kept(mirror, kept);
        Ok(())
    }

    /// Copies if that is due. A refusal does not stop the mirroring of keys.
    pub async fn follow(&mut self, mirror: &Mirror<'_>, session: &Session<'_>) -> Result<()> {
        if self.due.is_some_and(|due| Instant::now() < due) {
            return Ok(());
        }
        let pause = match self.copy(mirror, session).await {
            Err(error @ (Error::Source(Rejected(_)) | Error::Standby(Rejected(_)))) => {
                let message = format!("users and roles are not being mirrored: {error}");
                mirror.emit(EventKind::Omitted, None, &message);
                RETRY_INTERVAL
            }
            result => result.map(|()| INTERVAL)?,
        };
        self.due = Some(Instant::now() + pause);
        Ok(())
    }

    /// Imports any differences, provided that the session still owns a standby keyspace.
    pub async fn copy(&mut self, mirror: &Mirror<'_>, session: &Session<'_>) -> Result<()> {
        if !mirror.users || session.links.is_empty() {
            return Ok(());
        }
        let exports = self.read(mirror).await?;
        if self.settled.as_ref() == Some(&exports) {
            return Ok(());
        }
        let (request, kept) = request(mirror, &exports).await?;
        let is_settled = changes(&import(mirror, request.clone(), true).await?).is_empty();
        // An import reports no change if a role's grants are only divided differently.
        let [source, standby] = &exports;
        if !is_settled || source.roles.iter().any(|role| !standby.roles.contains(role)) {
            // While the exports were awaited, the source may have been wiped or the standby
            // promoted.
            session.sites.source.reader([]).cut(false).await.map_err(Error::of_source)?;
            session.check_ownership().await?;
            for change in changes(&import(mirror, request, false).await?) {
                mirror.emit(EventKind::Users, None, &change);
            }
        }
        if is_settled && self.settled.replace(exports).is_some() {
            // The source may just have removed that user.
            report_kept(mirror, kept);
        }
        Ok(())
    }

    async fn read(&self, mirror: &Mirror<'_>) -> Result<[AuthExport; 2]> {
        let source = self.source.read(&mirror.source).await.map_err(Error::of_source)?;
        Ok([source, self.standby.read(&mirror.standby).await.map_err(Error::of_standby)?])
    }
}

/// Returns the import, and the mirror's own user if it had to be added to the source's.
async fn request(
    mirror: &Mirror<'_>,
    [source, standby]: &[AuthExport; 2],
) -> Result<(ImportAuthRequest, Option<String>)> {
    let caller = mirror.standby.retry(|| mirror.standby.client().who_am_i()).await;
    let name = caller.map_err(Error::of_standby)?.principal;
    let own = standby.users.iter().find(|user| user.name == name);
    let own = own.filter(|_| source.users.iter().all(|user| user.name != name));
    let mut content = source.clone();
    content.users.extend(own.cloned());
    let request = ImportAuthRequest {
        content: Some(content),
        on_conflict: AuthConflict::Replace.into(),
        prune: true,
        ..Default::default()
    };
    Ok((request, own.map(|user| user.name.clone())))
}

fn report_kept(mirror: &Mirror<'_>, kept: Option<String>) {
    if let Some(name) = kept {
        let message = format!("kept user {name}, whom the source lacks: the mirror acts as it");
        mirror.emit(EventKind::Users, None, &message);
    }
}

/// Does not wait out an outage, because the standby may be promoted meanwhile.
async fn import(
    mirror: &Mirror<'_>,
    request: ImportAuthRequest,
    dry_run: bool,
) -> Result<ImportAuthResponse> {
    let call = mirror.standby.client().import_auth(ImportAuthRequest { dry_run, ..request });
    let response = Box::pin(call).await.map_err(|error| Error::of_standby(error.into()))?;
    let outdated = "--users needs a standby whose nodes can remove users in an import; upgrade it";
    if response.pruned { Ok(response) } else { Err(Error::Refused(outdated.into())) }
}

fn changes(response: &ImportAuthResponse) -> Vec<String> {
    let ImportAuthResponse { added, replaced, surplus, .. } = response;
    [("added", added), ("replaced", replaced), ("removed", surplus)]
        .into_iter()
        .flat_map(|(effect, entries)| entries.iter().map(move |it| format!("{effect} {it}")))
        .collect()
}
