//! The startup check for a database that has lost writes.

use quorate_multiraft::scrub::{self, LastRun};
use quorate_proto::map::voters;
use quorate_proto::v1::ClusterMap;
use quorate_storage::{DataLoss, Database, NodeRecords, StorageError};
use quorate_util::pinned::Shown;
use tracing::warn;

use crate::identity::{ClusterIdentity, Identity};

/// Fails if the database has certainly lost writes of any kind: its replicas may have forgotten
/// entries that they acknowledged, so the node must not vote, and is rebuilt instead.
///
/// The only voter of a group cannot be rebuilt. It starts, and verifies its replicas before it
/// serves them, as does a node whose loss is uncertain or limited to the rows of shards.
pub(super) fn check(
    database: &Database,
    records: &NodeRecords,
    identity: &Identity,
    formed: &ClusterIdentity,
    map: Option<&ClusterMap>,
) -> Result<(), StorageError> {
    let Some(loss) = database.loss() else { return Ok(()) };
    let may_have_forgotten = match loss {
        DataLoss::Tail => true,
        DataLoss::Gap => scrub::last_run(records)? == Some(LastRun::Clean),
        DataLoss::Rows => false,
    };
    let me = [identity.node_id().0];
    let is_only_voter = match map {
        Some(map) => map.groups().any(|(_, all)| voters(all).map(|it| it.node_id).eq(me)),
        None => formed.members.len() == 1 && identity.joined_epoch() == 0,
    };
    let path = database.dir().join("db");
    let path = path.shown();
    if may_have_forgotten && !is_only_voter {
        return Err(StorageError::damaged(format!("{path} has lost writes that were durable")));
    }
    warn!(%path, "storage: writes may be lost; replicas are verified before they serve");
    Ok(())
}
