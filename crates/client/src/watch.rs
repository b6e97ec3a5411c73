//! The `Watch` request.

mod codec;
mod follower;
mod watcher;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::{Reason, WatchRequest};

use self::follower::Follower;
pub use self::watcher::Watcher;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::inner::ClientInner;
use crate::kv::builder::{ResponseFuture, common_methods, wire_ttl};
use crate::long_call::LongCall;

impl Client {
    /// Streams the changes of a key, a prefix, a range or the whole keyspace. A start in the past
    /// needs a [retention](Client::set_retention).
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// let mut watcher = client.watch().prefix("config/").await?;
    /// while let Some(event) = watcher.next().await? {
    ///     println!("{:?}", event.row);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn watch(&self) -> Watch<'_> {
        let keyspace = self.keyspace_name().to_owned();
        Watch {
            client: &self.inner,
            request: WatchRequest { keyspace, ..WatchRequest::default() },
            has_key: false,
            timeout: None,
            outage_max: Duration::MAX,
        }
    }
}

/// A request to watch keys, created by [`Client::watch`].
///
/// It completes once the watch has started, and the timeout covers only that. By default, the watch
/// starts after a fresh [cut](Client::cut).
#[derive(Debug)]
#[must_use = "a request is not sent until it is awaited"]
pub struct Watch<'a> {
    client: &'a Arc<ClientInner>,
    request: WatchRequest,
    has_key: bool,
    timeout: Option<Duration>,
    outage_max: Duration,
}

impl Watch<'_> {
    common_methods!();

    /// Watches only this key. Cannot be combined with a prefix or bounds.
    pub fn key(mut self, key: impl Into<Bytes>) -> Self {
        (self.request.key, self.has_key) = (key.into(), true);
        self
    }

    /// Watches only keys that begin with this prefix.
    pub fn prefix(mut self, prefix: impl Into<Bytes>) -> Self {
        self.request.prefix = prefix.into();
        self
    }

    /// Sets the inclusive lower bound of the keys.
    pub fn start(mut self, start: impl Into<Bytes>) -> Self {
        self.request.start = start.into();
        self
    }

    /// Sets the exclusive upper bound of the keys.
    pub fn end(mut self, end: impl Into<Bytes>) -> Self {
        self.request.end = end.into();
        self
    }

    /// Starts with the changes after this time. Together with a scan [at](crate::Scan::at) the same
    /// time, this leaves no gap and repeats nothing.
    pub fn after(mut self, time: u64) -> Self {
        self.request.after = time;
        self
    }

    /// Fails the watch with `TOKEN_FOREIGN` if a rollback or recovery has discarded this mark. Pass
    /// that of the cut or receipt whose time is given to [`after`](Self::after).
    pub fn history_mark(mut self, mark: u64) -> Self {
        self.request.history_mark = mark;
        self
    }

    /// Continues an earlier watch of the same keys at its [token](Watcher::resume_token).
    pub fn resume(mut self, token: impl Into<Bytes>) -> Self {
        self.request.resume_token = token.into();
        self
    }

    /// Ends the watch after the last change up to this time.
    pub fn until(mut self, time: u64) -> Self {
        self.request.until = time;
        self
    }

    /// Includes the previous value in each event.
    pub fn previous(mut self) -> Self {
        self.request.previous = true;
        self
    }

    /// Orders all events by time and key, instead of only the events of each key. This adds
    /// latency, and one failed shard stalls the watch.
    pub fn ordered(mut self) -> Self {
        self.request.ordered = true;
        self
    }

    /// Advances [`Watcher::progress`] this often even without writes. The minimum is 1 s.
    pub fn progress_interval(mut self, interval: Duration) -> Self {
        self.request.progress_interval = wire_ttl(interval);
        self
    }

    /// Fails an interrupted watch that cannot be resumed within this time. By default, it keeps
    /// trying. A node takes about 35 s to interrupt a watch that lacks only some of its shards; to
    /// notice that sooner, set a [`progress_interval`](Self::progress_interval).
    pub fn give_up_after(mut self, outage: Duration) -> Self {
        self.outage_max = outage;
        self
    }
}

impl<'a> IntoFuture for Watch<'a> {
    type Output = Result<Watcher>;
    type IntoFuture = ResponseFuture<'a, Watcher>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            // The node would take it for a watch of the whole keyspace.
            if self.has_key && self.request.key.is_empty() {
                return Err(Error::invalid(Reason::BadKey, "the key is empty"));
            }
            let call = LongCall::new(self.client, Some(self.client.deadline(self.timeout)));
            let (follower, first) = Follower::start(call, self.request, self.outage_max).await?;
            Ok(Watcher::new(follower, first))
        })
    }
}
