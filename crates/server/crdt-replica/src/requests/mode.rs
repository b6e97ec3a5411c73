//! Rejects the requests that a keyspace's mode excludes.
//!
//! The mode in the replica's rows decides, because it follows the imports in the log. The map only
//! reveals that the replica is behind.

use std::time::Duration;

use quorate_proto::method::Method;
use quorate_proto::v1::{Failure, KeyspaceMode};
use quorate_state_machine::wrong_mode;
use tokio::time::{Instant, timeout_at};

use super::local::Local;
use crate::rounds;

/// How long a replica tries to catch up with its leader before it rejects a request.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn allows(mode: KeyspaceMode, is_write: bool) -> bool {
    if is_write { mode == KeyspaceMode::Active } else { mode != KeyspaceMode::Restoring }
}

/// Fails with WRONG_MODE, or asks for another writer if this one has not applied the map's mode.
pub(super) async fn check(local: &Local<'_>, method: Method) -> Result<(), Failure> {
    let is_write = match method {
        Method::Explain | Method::ExportCrdt => return Ok(()),
        Method::Read | Method::ListKeys | Method::AwaitThreshold => false,
        _ => true,
    };
    if check_applied(local, is_write).is_ok() {
        return Ok(());
    }
    // The client may know of a restore that has just ended.
    let (target, _parked) = (local.target, local.park());
    let deadline = target.halfway().min(Instant::now() + CATCH_UP_TIMEOUT);
    let caught_up = rounds::apply_read_index(target.ctx, &local.writer);
    let _ = Box::pin(timeout_at(deadline, caught_up)).await;
    check_applied(local, is_write)
}

/// Like [`check`], without waiting.
pub(super) fn check_applied(local: &Local<'_>, is_write: bool) -> Result<(), Failure> {
    let target = local.target;
    let shard = local.writer.local_shard().ok_or_else(|| target.no_writer())?;
    let wanted = target.map.proto().keyspace(target.schema.keyspace);
    let newer =
        wanted.filter(|it| it.mode_epoch > 0 && it.mode_epoch > shard.watermark().mode.epoch);
    let mode = newer.map_or_else(|| shard.mode(), |keyspace| keyspace.mode());
    if !allows(mode, is_write) {
        return Err(Failure { shard: target.shard.0, ..wrong_mode(mode) });
    }
    newer.map_or(Ok(()), |_| Err(target.no_writer()))
}
