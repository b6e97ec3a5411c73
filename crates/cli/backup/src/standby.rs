//! The cuts at which standbys can be backed up.
//!
//! A mirror does not import atomically. A standby holds a state that its source had only from a
//! checkpoint until the next import.

use std::time::Duration;

use quorate_archive::Plan;
use quorate_client::api::{KeyspaceMode, MapKeyspace, MirrorCheckpoint};
use tokio::time::{sleep, timeout};

use crate::transfer::{Error, Result, Source};

const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) fn standbys(source: &Source) -> impl Iterator<Item = &MapKeyspace> {
    source.keyspaces.iter().filter(|keyspace| keyspace.mode() == KeyspaceMode::Standby)
}

/// Returns the checkpoint of a standby, if its mirror has made a complete copy.
pub(crate) fn checkpoint_of<'a>(
    standby: &MapKeyspace,
    checkpoints: &'a [MirrorCheckpoint],
) -> Option<&'a MirrorCheckpoint> {
    checkpoints.iter().find(|checkpoint| {
        let version = checkpoint.keyspace.as_ref();
        checkpoint.source_time != 0
            && version
                .is_some_and(|it| it.id == standby.id && it.mode_epoch >= standby.standby_epoch)
    })
}

/// Returns whether a plan's time lies between two backups, and in a keyspace's time as a standby.
pub(crate) fn is_between_checkpoints(plan: &Plan, keyspace: &MapKeyspace) -> bool {
    let was_standby = match keyspace.unknown_periods.as_slice() {
        // Backups from before cluster version 7 have no periods.
        [] => keyspace.is_passive() && keyspace.standby_since < plan.time,
        periods => periods.iter().any(|it| !it.recovery && it.contains(plan.time)),
    };
    was_standby && !plan.ends_backup
}

/// Waits for a fresh time, not before `reached`, at which every standby is at a checkpoint.
pub(crate) async fn checkpoint_time(source: &Source, reached: u64) -> Result<Option<u64>> {
    let earliest = source.cut(false).await?.time.max(reached);
    let wait = async {
        loop {
            match common_time(source, earliest).await {
                Ok(Some(time)) => return Ok(time),
                Ok(None) | Err(Error::Compacted { .. }) => sleep(POLL_INTERVAL).await,
                Err(error) => return Err(error),
            }
        }
    };
    timeout(CHECKPOINT_TIMEOUT, wait).await.ok().transpose()
}

async fn common_time(source: &Source, earliest: u64) -> Result<Option<u64>> {
    let mirrors = source.cluster.retry(|| source.cluster.client().list_mirrors()).await?;
    let time_of = |standby| Some(checkpoint_of(standby, &mirrors.checkpoints)?.standby_time);
    let Some(times) = standbys(source).map(time_of).collect::<Option<Vec<_>>>() else {
        return Ok(None);
    };
    let latest = times.iter().copied().fold(earliest, u64::max);
    for (standby, time) in standbys(source).zip(times).filter(|(_, time)| *time < latest) {
        let alone =
            Source::new(source.cluster.clone(), source.history.clone(), vec![standby.clone()]);
        let mut window = alone.window(time, latest);
        while let Some((_, events)) = window.next().await? {
            if !events.is_empty() {
                return Ok(None);
            }
        }
    }
    Ok(Some(latest))
}
