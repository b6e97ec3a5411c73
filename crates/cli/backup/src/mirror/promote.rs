//! Makes standby keyspaces writable, in the state of their checkpoints.
//!
//! Changes are undone only in the mode PROMOTING, which an active keyspace cannot enter. A
//! repetition therefore never undoes a client's write.

use futures::future::try_join_all;
use quorate_client::api::{KeyspaceMode, MirrorOmission, SetModeRequest};
use quorate_client::keyspace::STANDBY_HOLD;

use crate::error::{Error, Result};
use crate::mirror::site::{Site, Target, demote, enter, names};
use crate::mirror::status::{obstacle, select};
use crate::mirror::{leases, rewind};
use crate::transfer::{
    Cluster, RevisionRule, promotion_min_revision, quick_promotion_min_revision,
};

/// A keyspace that has been promoted, by this command or an earlier one.
#[derive(Debug)]
pub struct Promotion {
    /// Its name in the standby.
    pub keyspace: String,
    /// When the source had the promoted state, as a log time; `None` if it may never have had it.
    pub time: Option<u64>,
    /// The number of keys that this command returned to that state; `None` if the keyspace had
    /// already been promoted.
    pub reverted_keys: Option<u64>,
    /// The number of keys that it deleted, because their leases remained in the source.
    pub deleted_leased_keys: u64,
    /// The keyspaces of its source that the standby did not follow. A switchover reports them as
    /// events instead.
    pub omitted: Vec<MirrorOmission>,
}

/// Promotes the named keyspaces, or else all standbys, in one step.
///
/// Their shards are rebuilt to raise their revisions. With `skip_rebuild`, the caller vouches that
/// the source has not been restored or recovered since the checkpoint.
///
/// # Errors
/// [`Error::Refused`] if one has no consistent state and `accept_inconsistent` is false; all then
/// remain standbys. After any other error, call it again.
pub async fn promote(
    standby: &Cluster,
    keyspaces: &[String],
    accept_inconsistent: bool,
    skip_rebuild: bool,
) -> Result<Vec<Promotion>> {
    let site = Site::open(standby).await.map_err(Error::of_standby)?;
    let survey = site.survey().await.map_err(Error::of_standby)?;
    let mut targets = select(&survey, keyspaces, |it| is_unfinished(it, KeyspaceMode::Active))?;
    if targets.is_empty() {
        targets = select(&survey, keyspaces, Target::was_promoted)?;
    }
    if targets.is_empty() {
        let message = "this cluster has no standby keyspace; --endpoints must name the standby";
        return Err(Error::Refused(message.into()));
    }
    for target in &targets {
        let name = &target.keyspace.name;
        if !target.is_passive() && !target.was_promoted() {
            return Err(Error::Refused(format!("keyspace {name} is not a standby")));
        }
        // Checked before the mirror is fenced, so that a refusal leaves it running.
        if target.keyspace.mode() == KeyspaceMode::Standby
            && !accept_inconsistent
            && let Some(obstacle) = obstacle(&site, target).await.map_err(Error::of_standby)?
        {
            return Err(inconsistent(name, obstacle));
        }
    }
    let rule: RevisionRule =
        if skip_rebuild { quick_promotion_min_revision } else { promotion_min_revision };
    let mut promotions =
        activate(&site, targets, KeyspaceMode::Active, accept_inconsistent, rule).await?;
    for promotion in &mut promotions {
        let target = survey.find(&promotion.keyspace);
        promotion.omitted = target.map(|it| survey.omissions(it)).unwrap_or_default();
    }
    Ok(promotions)
}

/// Returns whether any step of a promotion to `mode` remains.
fn is_unfinished(target: &Target, mode: KeyspaceMode) -> bool {
    target.is_passive()
        || target.keyspace.mode() == mode && target.was_promoted() && target.has_standby_hold()
}

fn inconsistent(keyspace: &str, obstacle: &str) -> Error {
    Error::Refused(format!(
        "nothing was promoted: keyspace {keyspace} has no consistent state, because {obstacle}. \
         Let `kvctl mirror run` catch up, name only other keyspaces, or use `kvctl mirror promote \
         --accept-inconsistent`"
    ))
}

/// Performs the steps of a promotion to `mode` that `targets` still need.
pub(crate) async fn activate(
    site: &Site,
    targets: Vec<Target>,
    mode: KeyspaceMode,
    accept_inconsistent: bool,
    rule: RevisionRule,
) -> Result<Vec<Promotion>> {
    let (mut targets, promoted): (Vec<_>, Vec<_>) =
        targets.into_iter().partition(Target::is_passive);
    let mut reverted = revert(site, &mut targets, accept_inconsistent).await?.into_iter();
    let raised = site.raise_revisions(&mut targets, KeyspaceMode::Promoting, rule).await;
    raised.map_err(Error::of_standby)?;
    targets.extend(promoted);

    // Setting the mode again waits for the shards that an interrupted promotion did not wait for.
    let pending = targets.iter_mut().filter(|it| is_unfinished(it, mode));
    let pending = Vec::from_iter(pending.map(|target| &mut target.keyspace));
    let held = names(pending.iter().map(|keyspace| &**keyspace));
    site.set_mode(pending, enter(mode)).await.map_err(Error::of_standby)?;
    site.release(STANDBY_HOLD, held).await.map_err(Error::of_standby)?;

    let promotions = targets.into_iter().map(|target| {
        let counts = reverted.next();
        Promotion {
            time: target.has_copy().then_some(target.checkpoint.source_time),
            keyspace: target.keyspace.name,
            reverted_keys: counts.map(|it| it.0),
            deleted_leased_keys: counts.map_or(0, |it| it.1),
            omitted: Vec::new(),
        }
    });
    Ok(promotions.collect())
}

/// Fences the mirror and undoes its last window. Returns the numbers of reverted keys and of
/// deleted keys with a lease, for each keyspace.
async fn revert(
    site: &Site,
    targets: &mut [Target],
    accept_inconsistent: bool,
) -> Result<Vec<(u64, u64)>> {
    let failed = Error::of_standby;
    // Any `min_revision` makes the request wait for a rebuild that a killed mirror has started.
    let request = SetModeRequest { min_revision: 1, ..enter(KeyspaceMode::Promoting) };
    site.take_over(targets, request).await.map_err(failed)?;
    let undo = targets.iter().map(|target| rewind::undo_rows(site, target));
    let undo = try_join_all(undo).await?;
    if let Some(lost) = undo.iter().position(Option::is_none).filter(|_| !accept_inconsistent) {
        let keyspaces = targets.iter_mut().map(|target| &mut target.keyspace);
        site.set_mode(keyspaces, demote()).await.map_err(failed)?;
        site.record(&mut *targets).await.map_err(failed)?;
        return Err(inconsistent(&targets[lost].keyspace.name, rewind::obstacle(&targets[lost])));
    }
    let mut counts = Vec::new();
    for (target, rows) in targets.iter_mut().zip(undo) {
        let (reverted, mut leased) = (rows.as_ref().map_or(0, |rows| rows.keys), 0);
        let mut importer = site.importer(target);
        match rows {
            Some(rows) => rewind::apply(site, target, &mut importer, rows).await?,
            None => target.checkpoint.source_time = 0,
        }
        if target.has_source() && !target.checkpoint.has_leases {
            leased = leases::end_all(site, target, &mut importer).await.map_err(failed)?;
        }
        counts.push((reverted, leased));
    }
    site.record(&mut *targets).await.map_err(failed)?;
    Ok(counts)
}
