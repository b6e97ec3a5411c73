//! Reverts one key.

use quorate_client::api::ReadLevel;
use quorate_client::limits::{TTL_MAX, TTL_MIN};
use quorate_client::{Client, Error as ClientError};

use super::difference::{Difference, time_to_live};
use crate::transfer::{Cluster, Error, Result};

/// What became of a key.
#[derive(Debug)]
pub enum Outcome {
    /// It has its target state, through this run or an earlier one.
    Reverted,
    /// It has changed since the start cut, and was left alone.
    Changed,
    /// The cluster no longer accepts it, as after `--max-value-size` was lowered.
    Rejected(ClientError),
}

/// Writes the target state, unless the key `has_changed` or turns out to have. The condition makes
/// it safe to repeat a write whose outcome is unknown.
pub(super) async fn revert(
    cluster: &Cluster,
    client: &Client,
    Difference { current, target }: &Difference,
    has_changed: bool,
) -> Result<Outcome> {
    let key = || current.key.clone();
    let write = || async {
        if target.deleted {
            return Ok(client.delete(key()).if_revision(current.revision).await?.applied);
        }
        let mut put = client.put(key(), target.value.clone()).if_revision(current.revision);
        if let Some(ttl) = time_to_live(target) {
            put = put.ttl(ttl.clamp(TTL_MIN, TTL_MAX));
        }
        Ok(put.await?.applied)
    };
    if !has_changed {
        match cluster.retry(write).await {
            Ok(true) => return Ok(Outcome::Reverted),
            Ok(false) => {}
            Err(Error::Client(error @ ClientError::Invalid(_))) => {
                return Ok(Outcome::Rejected(error));
            }
            Err(error) => return Err(error),
        }
    }
    let read = || client.get(key()).level(ReadLevel::Linearizable).into_future();
    let now = cluster.retry(read).await?;
    let is_reverted = (now.found, &now.value, now.lease_id, now.expires_at_ms == 0)
        == (!target.deleted, &target.value, 0, target.expires_at_ms == 0);
    Ok(if is_reverted { Outcome::Reverted } else { Outcome::Changed })
}
