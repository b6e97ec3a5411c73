//! Refuses targets that the change history can be read at, but that would delete keys by mistake.

use quorate_archive::format_time;
use quorate_client::api::{MapKeyspace, Partitioner};

use super::options::RevertOptions;
use crate::error::{Error, Result};
use crate::standby::checkpoint_of;
use crate::transfer::{Cluster, Error as TransferError, KeyRange};

/// Checks a target `time` at which the selected keys are readable.
pub(super) async fn check(
    cluster: &Cluster,
    keyspace: &MapKeyspace,
    options: &RevertOptions,
    time: u64,
) -> Result<()> {
    let (name, shown) = (&keyspace.name, format_time(time));
    // The nodes refuse this themselves, unless the promotion preceded cluster version 7.
    if keyspace.standby_epoch != 0 && keyspace.unknown_periods.iter().all(|it| it.recovery) {
        let mirrors = cluster.retry(|| cluster.client().list_mirrors()).await?;
        let checkpoint = checkpoint_of(keyspace, &mirrors.checkpoints);
        let known = checkpoint.map_or(keyspace.standby_since, |it| it.standby_time);
        if time < known {
            return Err(Error::Refused(format!(
                "cannot revert {name} to {shown}: it was a standby at {}, so its history lacks the \
                 times of earlier writes; use --from with a backup of its source",
                format_time(known)
            )));
        }
    }
    // The history of other keyspaces starts after their creation.
    let is_backdated = keyspace.etcd || keyspace.partitioner() == Partitioner::List;
    if options.before_creation || !is_backdated || (1..=time).contains(&keyspace.created) {
        return Ok(());
    }
    let had_keys = match had_keys(cluster, name, &KeyRange::default(), time).await {
        // The caller may lack the right to other keys, or their shards the history.
        Err(TransferError::Client(_)) => had_keys(cluster, name, &options.range, time).await,
        result => result,
    };
    if had_keys? {
        return Ok(());
    }
    let cause = match keyspace.created {
        0 => "it may not have existed then".to_owned(),
        created => format!("it was created at {}", format_time(created)),
    };
    Err(Error::Refused(format!(
        "reverting {name} to {shown} would delete all selected keys, because {cause}; check --to \
         (10m is minutes, 10M is months), or add --before-creation"
    )))
}

/// Fails with the node's own error if the time is unreadable, which says where the history starts.
pub(super) async fn had_keys(
    cluster: &Cluster,
    keyspace: &str,
    range: &KeyRange,
    time: u64,
) -> Result<bool, TransferError> {
    let client = cluster.client().keyspace(keyspace);
    // Without a history mark, so that the node refuses a time that the cluster does not know.
    let scan = || client.scan().start(range.start.clone()).end(range.end.clone()).at(time);
    Ok(!cluster.retry(|| scan().keys_only().limit(1).collect()).await?.is_empty())
}
