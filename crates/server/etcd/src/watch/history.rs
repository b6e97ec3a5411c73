//! Reads pages of the change history for watchers that are behind the feed.
//!
//! A page has whole revisions, so it can be very large, and each watcher has its own copy. Large
//! pages are therefore charged to the response budget, and wait for each other when it is full.

use quorate_admission::{Budget, Permit, User};
use quorate_proto::limits::TIMEOUT_DEFAULT;
use quorate_proto::raft::v1::read_etcd_request::Query;
use quorate_proto::raft::v1::{EtcdChanges, EtcdState};
use quorate_proto::v1::Failure;
use tokio::time::Instant;

use super::events::SharedEvent;
use super::feed::Subscription;

/// A page up to this size is charged only once it is encoded, by the listener.
const UNCHARGED_BYTES_MAX: usize = 1 << 20;

pub(super) struct HistoryPage {
    pub state: EtcdState,
    pub is_compacted: bool,
    pub events: Vec<SharedEvent>,
    /// To be kept until the events have been sent.
    pub held: Option<Permit>,
}

impl HistoryPage {
    /// Reads a page. One that does not fit is dropped, and read again after a wait in `queue`.
    pub async fn read(
        subscription: &Subscription,
        queue: &Budget,
        changes: EtcdChanges,
        user: User,
    ) -> Result<Self, Failure> {
        let read = || async {
            let page = subscription.read(Query::Changes(changes.clone()), user).await?;
            let events = page.events.into_iter().map(Into::into).collect();
            let state = page.state.unwrap_or_default();
            Ok::<_, Failure>(Self { state, is_compacted: page.compacted, events, held: None })
        };
        let page = read().await?;
        let bytes = page.events.iter().map(SharedEvent::size).sum();
        if bytes <= UNCHARGED_BYTES_MAX {
            return Ok(page);
        }
        let source = subscription.source(user);
        if let held @ Some(_) = source.reserve(bytes) {
            return Ok(Self { held, ..page });
        }
        drop(page);
        let _permit = queue.take(user, 1).await;
        let held = source.reserve_in_part(bytes, Instant::now() + TIMEOUT_DEFAULT).await?;
        Ok(Self { held: Some(held), ..read().await? })
    }
}
