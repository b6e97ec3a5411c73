//! Separate connections to one node for watches and long polls.
//!
//! On the main connection, they would use up the node's limit on concurrent requests, and unread
//! events would fill the HTTP/2 window that all responses share.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_tls::Dialer;
use tokio::sync::OnceCell;
use tonic::transport::{Channel, Endpoint};

/// Half of the nodes' default `max-calls-per-connection`.
const STREAMS_MAX: usize = 128;

/// The limit on the unread data of one stream.
const STREAM_WINDOW_BYTES: u32 = 512 << 10;

/// Exceeds the sum of the streams' windows, so that stalled streams cannot block the others.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;

/// These requests are often silent, so only pings reveal a frozen node promptly.
const PING_INTERVAL: Duration = Duration::from_secs(2);

type ConnectError = Arc<dyn Error + Send + Sync>;

/// As many connections as the open streams need.
#[derive(Debug, Default)]
pub(crate) struct StreamPool(Mutex<Vec<Arc<Shared>>>);

/// A connection. The pool has one reference, and each slot another.
#[derive(Debug, Default)]
struct Shared {
    channel: OnceCell<Result<Channel, ConnectError>>,
    is_retired: AtomicBool,
}

/// Room for one stream on a connection.
#[derive(Debug)]
pub(crate) struct StreamSlot(Arc<Shared>);

impl StreamPool {
    pub fn reserve(&self) -> StreamSlot {
        let mut all = self.0.lock();
        all.retain(|shared| !shared.is_retired.load(Ordering::Relaxed));
        let free = all.iter().find(|shared| Arc::strong_count(shared) <= STREAMS_MAX).cloned();
        all.retain(|shared| Arc::strong_count(shared) > 1);
        StreamSlot(free.unwrap_or_else(|| {
            let shared = Arc::default();
            all.push(Arc::clone(&shared));
            shared
        }))
    }
}

impl StreamSlot {
    /// Returns the channel, connecting first if no other slot has.
    pub async fn connect(
        &self,
        endpoint: &Endpoint,
        dialer: &Dialer,
    ) -> Result<Channel, ConnectError> {
        let connect = || async {
            let endpoint = endpoint
                .clone()
                .initial_stream_window_size(STREAM_WINDOW_BYTES)
                .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
                .http2_keep_alive_interval(PING_INTERVAL)
                .keep_alive_while_idle(false);
            dialer.connect(&endpoint).await.map_err(|error| Arc::new(error) as ConnectError)
        };
        Box::pin(self.0.channel.get_or_init(connect)).await.clone().inspect_err(|_| self.retire())
    }

    /// Keeps new streams off a connection that is broken or full. Open streams are not affected.
    pub fn retire(&self) {
        self.0.is_retired.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_follow_the_number_of_streams() {
        let pool = StreamPool::default();
        let slots: Vec<_> = (0..=2 * STREAMS_MAX).map(|_| pool.reserve()).collect();
        assert_eq!(pool.0.lock().len(), 3);
        drop(slots);
        let slot = pool.reserve();
        assert_eq!(pool.0.lock().len(), 1);
        slot.retire();
        assert!(!Arc::ptr_eq(&slot.0, &pool.reserve().0));
    }
}
