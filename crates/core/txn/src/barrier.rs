//! The intent of a strict cut: a shared lock on all keys of a shard, without an anchor.
//!
//! It has no decision to wait for, so its leader may drop it at any time. The cut is valid only if
//! every shard still held it when it was released.

use std::time::Duration;

use quorate_proto::raft::v1::{ReleaseBarrierRequest, Resolution, Resolve};
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::GroupId;
use quorate_state_machine::{CommandResponse, LogTime, command};

use crate::ceiling;
use crate::node::{Node, rejected, shard_failure, timed};

/// How long a leader keeps a barrier, so that a lost shard or node cannot block the other shards.
pub(crate) const LIFETIME: Duration = Duration::from_secs(1);

/// How many times as fast as a transaction a strict cut ages. It would otherwise wait for all
/// transactions that were queued when it arrived.
const AGING_FACTOR: u32 = 10;

/// Returns the arrival time that ranks the next barrier of a cut that has `waited` so far.
#[must_use]
pub fn cut_priority_us(now_us: u64, waited: Duration) -> u64 {
    now_us.saturating_sub((waited * AGING_FACTOR).as_micros() as u64)
}

/// Removes a barrier with an entry above the time of the cut. It is not batched with other
/// resolutions, because its response must say whether this intent was present.
pub(crate) async fn release(node: &Node, request: ReleaseBarrierRequest) -> Result<(), Failure> {
    let (shard, id, time) = (GroupId(request.shard), request.id, LogTime(request.time));
    let (replica, _) = node.leader(shard)?;
    let dropped =
        || shard_failure(Reason::Contended, shard, "could not hold its writers any longer");
    if !replica.watermark().intents.get(&id).is_some_and(|holder| holder.is_cut()) {
        return Err(dropped());
    }
    ceiling::reach(&*replica, time).await?;
    let resolutions = vec![Resolution { id: id.clone(), ..Resolution::default() }];
    let proposal = replica.propose(command::resolve(Resolve { resolutions }), time);
    let applied = timed(shard, proposal).await;
    node.waits.wake_for(shard, &id);
    match applied?.response {
        CommandResponse::CutReleased { prepared_at } if prepared_at <= time => Ok(()),
        CommandResponse::Rejected(rejection) => Err(rejected(shard, &rejection)),
        _ => Err(dropped()),
    }
}
