//! Asks a node for its cluster, on behalf of requests that cannot name the one they are meant for.
//!
//! A connection proves nothing: it reconnects by itself, and a proxy can change its destination.

use std::sync::Arc;
use std::time::Duration;

use quorate_proto::v1::{GetInfoRequest, GetInfoResponse};

use crate::attempt::{AttemptError, Effect};
use crate::channel::Channel;
use crate::inner::{ClientInner, cluster};
use crate::pool::Connection;

/// How long a node's answer, or the first map, is trusted.
const TRUST: Duration = Duration::from_secs(1);

impl ClientInner {
    pub(crate) fn must_identify(&self, node: &Connection) -> bool {
        self.created.elapsed() > TRUST
            && !node.was_identified_within(TRUST)
            && self.router.epoch() != 0
    }

    /// Fails if the node belongs to another cluster. A rejection is left to the request to report.
    ///
    /// Concurrent callers share one check, because it counts towards the user's rate limit.
    pub(crate) async fn identify(
        &self,
        node: &Connection,
        channel: Channel,
    ) -> Result<(), AttemptError> {
        let _only_check = node.lock_identity().await;
        if !self.must_identify(node) {
            return Ok(());
        }
        let info = match cluster(channel).get_info(GetInfoRequest::default()).await {
            Ok(info) => info.into_inner(),
            Err(status) => {
                let error =
                    AttemptError { effect: Effect::None, ..AttemptError::from_status(&status) };
                if error.broken || error.is_starting() {
                    return Err(error);
                }
                // The next check would be rejected too.
                node.record_identified();
                return Ok(());
            }
        };
        self.check_info(node, &info).inspect_err(|_| self.refresh_in_background())?;
        // The response to the request may have no receipt that would reveal a change of mode.
        if info.map_epoch > self.router.epoch() {
            self.catch_up(info.map_epoch).await;
        }
        Ok(())
    }

    /// Identifies the node if that is due, without delaying the caller.
    pub(crate) fn identify_in_background(self: &Arc<Self>, node: &Arc<Connection>) {
        if !self.must_identify(node) {
            return;
        }
        let (inner, node) = (Arc::clone(self), Arc::clone(node));
        tokio::spawn(tokio::time::timeout(self.config.timeout, async move {
            if let Ok((channel, _)) = node.channel().await {
                let _ = inner.identify(&node, channel).await;
            }
        }));
    }

    /// Fails if `info` is of another cluster. A node that is still bootstrapping has none.
    pub(crate) fn check_info(
        &self,
        node: &Connection,
        info: &GetInfoResponse,
    ) -> Result<(), AttemptError> {
        let table = self.router.table();
        if table.map.epoch == 0 || info.cluster_id.is_empty() {
            return Ok(());
        }
        if info.cluster_id != table.map.cluster_id {
            let message = format!("{} belongs to another cluster", node.address());
            return Err(AttemptError::unreachable(message));
        }
        node.record_identified();
        Ok(())
    }
}
