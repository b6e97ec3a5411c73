//! Asks the leader to keep the changes that a response in progress still reads.

use std::sync::Arc;
use std::time::Duration;

use quorate_proto::raft::v1::{HoldEtcdHistoryRequest, HoldEtcdHistoryResponse};
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::GroupId;
use quorate_router::context::RequestContext;
use quorate_router::led::LedShard;
use quorate_router::node_context::NodeContext;
use quorate_router::peers;
use quorate_router::response_holds::{HOLD_TIME_MAX, RENEWAL_INTERVAL};
use quorate_router::routing::not_led;
use quorate_state_machine::LogTime;
use quorate_state_machine::etcd::{EtcdRows, Position};
use quorate_storage::ScanPin;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use tonic::Code;
use tracing::warn;

use super::Target;
use super::forward::PeerHold;
use crate::status::verbatim;

/// How long a read waits for its hold. A serializable read must not depend on the leader.
const FIRST_TIMEOUT: Duration = Duration::from_millis(250);

/// Keeps the state at a revision readable until it is dropped, for at most [`HOLD_TIME_MAX`], and
/// only while the disks have room.
pub(crate) struct HistoryHold {
    /// Whether the state was compacted or trimmed before the leader learned of the hold.
    pub is_late: bool,
    _renewals: AbortOnDropHandle<()>,
}

impl HistoryHold {
    /// Holds what a read has seen. `log_time` is that of the revision, or 0 if it is unknown.
    pub async fn of_read(
        node_ctx: &Arc<NodeContext>,
        keyspace: u32,
        revision: u64,
        log_time: u64,
    ) -> Self {
        let mut request = HoldEtcdHistoryRequest { keyspace, revision, log_time };
        let is_late = Box::pin(send(node_ctx, &mut request, FIRST_TIMEOUT)).await;
        Self { is_late, _renewals: renew(node_ctx, request) }
    }

    /// Continues the hold that the leader began before it proposed the write at `revision`.
    pub fn of_write(node_ctx: &Arc<NodeContext>, keyspace: u32, revision: u64) -> Self {
        let revision = revision.saturating_sub(1);
        let request = HoldEtcdHistoryRequest { keyspace, revision, log_time: 0 };
        Self { is_late: false, _renewals: renew(node_ctx, request) }
    }

    /// Converts the failure of a read under a hold. etcd's error for a compaction would blame the
    /// client's revision.
    pub fn explain(failure: Failure) -> Failure {
        if failure.reason() != Reason::Compacted {
            return failure;
        }
        // Many clients cannot show an error that arrives in the middle of a message.
        warn!("etcd: slow response ended; a disk lacks room for its changes, or it took too long");
        let text = format!(
            "etcdserver: the response was read too slowly: its revision is kept for at most {} \
             minutes, and only while the disks have room; read faster, or ask for fewer keys",
            HOLD_TIME_MAX.as_secs() / 60
        );
        verbatim(Code::Aborted, &text)
    }
}

fn renew(
    node_ctx: &Arc<NodeContext>,
    mut request: HoldEtcdHistoryRequest,
) -> AbortOnDropHandle<()> {
    let (node_ctx, mut due) = (node_ctx.clone(), Instant::now());
    let renewals = timeout(HOLD_TIME_MAX, async move {
        loop {
            due = Instant::now().max(due + RENEWAL_INTERVAL);
            sleep_until(due).await;
            Box::pin(send(&node_ctx, &mut request, RENEWAL_INTERVAL)).await;
        }
    });
    AbortOnDropHandle::new(tokio::spawn(async move { _ = renewals.await }))
}

/// Sends a request, and completes its time. Returns whether the leader reports it as late.
async fn send(
    node_ctx: &Arc<NodeContext>,
    request: &mut HoldEtcdHistoryRequest,
    limit: Duration,
) -> bool {
    let context = RequestContext { deadline: Instant::now() + limit, ..RequestContext::internal() };
    let (context, peer) = (&context, &PeerHold(*request));
    let call = async {
        let shard = shard_of(node_ctx, peer.0.keyspace)?;
        if let Some(led) = LedShard::find(node_ctx, shard) {
            return hold(&led, context, peer.0).await;
        }
        peers::call(node_ctx, context, peers::Target::Leader(shard), peer).await.into_result()
    };
    // Nothing is trimmed without a leader, and the next renewal may reach one.
    let Ok(Ok(response)) = timeout_at(context.deadline, call).await else { return false };
    request.log_time = response.log_time;
    response.is_late
}

fn shard_of(node_ctx: &NodeContext, keyspace: u32) -> Result<GroupId, Failure> {
    let map = node_ctx.map()?;
    Ok(GroupId(Target::find(node_ctx, &map, keyspace)?.owner.id))
}

/// Serves the request of another node.
pub(super) async fn serve(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    request: HoldEtcdHistoryRequest,
) -> Result<HoldEtcdHistoryResponse, Failure> {
    let shard = shard_of(node_ctx, request.keyspace)?;
    let led = LedShard::find(node_ctx, shard).ok_or_else(|| node_ctx.complete(not_led(shard)))?;
    hold(&led, context, request).await
}

async fn hold(
    led: &LedShard,
    context: &RequestContext,
    HoldEtcdHistoryRequest { revision, log_time, .. }: HoldEtcdHistoryRequest,
) -> Result<HoldEtcdHistoryResponse, Failure> {
    let (holds, mut time) = (led.response_holds(), LogTime(log_time));
    if log_time != 0 && !holds.has_given_way(time, led.shard.watermark().history.compacted) {
        // Before waiting, so that the hold does not expire during a slow trim.
        holds.renew(time);
    }
    let _no_trim = holds.trimming.read().await;
    let history = led.shard.watermark().history;
    let is_late = if log_time == 0 {
        let time_of = move |pin: &ScanPin, keyspace| {
            EtcdRows::new(pin.clone(), Position::of(pin, keyspace, 0)?).time_of(revision)
        };
        time = led.read(context, time_of).await?;
        holds.renew(time);
        revision < history.revisions.unwrap_or_default().compacted
    } else {
        time < history.compacted
    };
    Ok(HoldEtcdHistoryResponse { log_time: time.0, is_late })
}
