//! Reports the state of standby keyspaces, from the standby alone.

use std::time::Duration;

use futures::future::join_all;
use quorate_client::api::{MapKeyspace, MirrorCheckpoint, MirrorOmission};

use crate::error::{Error, Result};
use crate::mirror::rewind;
use crate::mirror::site::{Site, Survey, Target, age};
use crate::transfer::Cluster;

/// The state of one keyspace.
#[derive(Debug)]
pub struct Status {
    /// The keyspace in the standby.
    pub keyspace: MapKeyspace,
    /// Its last checkpoint; all zero if it has none.
    pub checkpoint: MirrorCheckpoint,
    /// The age of the source's state that it holds. `None` during the first copy, and once it has
    /// been promoted.
    pub lag: Option<Duration>,
    /// Whether a promotion would yield a state that the source had.
    pub promotable: Promotable,
    /// The keyspaces of its source that the standby does not follow.
    pub omitted: Vec<MirrorOmission>,
}

/// Whether a keyspace can be promoted.
#[derive(Debug)]
pub enum Promotable {
    /// It can.
    Yes,
    /// It cannot, for this reason.
    No(&'static str),
    /// Its history could not be read.
    Unknown(Error),
}

/// Returns the state of the named keyspaces, or else of all that are or were standbys.
///
/// # Errors
/// Fails if a keyspace does not exist, or the standby's meta group is unavailable.
pub async fn status(standby: &Cluster, keyspaces: &[String]) -> Result<Vec<Status>> {
    let site = &Site::open(standby).await.map_err(Error::of_standby)?;
    let survey = site.survey().await.map_err(Error::of_standby)?;
    let targets = select(&survey, keyspaces, |target| target.keyspace.standby_epoch != 0)?;
    let (survey, now) = (&survey, survey.now);
    let statuses = targets.into_iter().map(|target| async move {
        let promotable = match obstacle(site, &target).await {
            Ok(obstacle) => obstacle.map_or(Promotable::Yes, Promotable::No),
            Err(error) => Promotable::Unknown(Error::of_standby(error)),
        };
        let has_lag = target.is_passive() && target.has_copy();
        let lag = has_lag.then(|| age(target.checkpoint.source_time, now));
        let omitted = if target.is_passive() { survey.omissions(&target) } else { Vec::new() };
        Status {
            keyspace: target.keyspace,
            checkpoint: target.checkpoint,
            lag,
            promotable,
            omitted,
        }
    });
    Ok(join_all(statuses).await)
}

/// Returns the named keyspaces, or without names those for which `by_default` holds.
pub(crate) fn select(
    survey: &Survey,
    names: &[String],
    by_default: impl Fn(&Target) -> bool,
) -> Result<Vec<Target>> {
    if let Some(name) = names.iter().find(|name| survey.find(name).is_none()) {
        return Err(Error::Invalid(format!("the standby has no keyspace {name:?}")));
    }
    let selected = survey.targets.iter().filter(|target| match names {
        [] => by_default(target),
        names => names.contains(&target.keyspace.name),
    });
    Ok(selected.cloned().collect())
}

/// Returns why a keyspace cannot be promoted, without disturbing its mirror.
pub(crate) async fn obstacle(
    site: &Site,
    target: &Target,
) -> crate::transfer::Result<Option<&'static str>> {
    if !target.is_passive() {
        return Ok(Some(if target.was_promoted() { "already promoted" } else { "not a standby" }));
    }
    if rewind::is_possible(site, target).await? {
        return Ok(None);
    }
    // The mirror may just have moved its hold to a newer checkpoint.
    let survey = site.survey().await?;
    let target = survey.find(&target.keyspace.name).unwrap_or(target);
    Ok((!rewind::is_possible(site, target).await?).then(|| rewind::obstacle(target)))
}
