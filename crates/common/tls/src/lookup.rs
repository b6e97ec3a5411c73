//! Name resolution that keeps a late answer for the next attempt.
//!
//! Callers give up on a connection after a second or two. If each attempt waited for a lookup of
//! its own, none would succeed with a slower name server.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The answer of a faster lookup is not kept, so that a changed address is used at once.
const SLOW_AFTER: Duration = Duration::from_millis(500);
/// Exceeds the pause between the attempts of every caller.
const KEPT_FOR: Duration = Duration::from_secs(60);

/// The names whose last lookup was slow, with its end and its answer.
static LATE: Mutex<BTreeMap<String, (Instant, Vec<SocketAddr>)>> = Mutex::new(BTreeMap::new());

/// Resolves `host:port`. If its last lookup was slow, returns that answer and renews it in the
/// background. A lookup continues when its caller gives up.
///
/// # Errors
/// The name does not resolve.
pub async fn lookup(name: String) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = name.parse::<SocketAddr>() {
        return Ok(vec![address]);
    }
    let asked = name.clone();
    let query = async move { tokio::net::lookup_host(asked).await.map(Vec::from_iter) };
    lookup_with(name, query).await
}

async fn lookup_with(
    name: String,
    query: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
) -> io::Result<Vec<SocketAddr>> {
    let (started, kept) = (Instant::now(), LATE.lock().get(&name).cloned());
    let task = tokio::spawn(async move {
        let found = query.await;
        let mut late = LATE.lock();
        late.retain(|other, (at, _)| *other != name && at.elapsed() < KEPT_FOR);
        if let Some(addresses) = found.as_ref().ok().filter(|_| started.elapsed() >= SLOW_AFTER) {
            late.insert(name, (Instant::now(), addresses.clone()));
        }
        found
    });
    match kept {
        Some((at, addresses)) if at.elapsed() < KEPT_FOR => Ok(addresses),
        _ => task.await?,
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, timeout};

    use super::*;

    /// Returns the port that an attempt of 2 s finds, if the name server needs `seconds`.
    async fn attempt(seconds: u64, port: u16) -> Option<u16> {
        let query = async move {
            sleep(Duration::from_secs(seconds)).await;
            Ok(vec![SocketAddr::from(([127, 0, 0, 1], port))])
        };
        let found = timeout(Duration::from_secs(2), lookup_with("slow:1".to_owned(), query)).await;
        Some(found.ok()?.unwrap()[0].port())
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_answer_serves_until_the_name_server_is_fast_again() {
        for (seconds, port, found) in
            [(9, 1, None), (9, 2, Some(1)), (0, 3, Some(2)), (0, 4, Some(4))]
        {
            assert_eq!(attempt(seconds, port).await, found);
            sleep(Duration::from_secs(10)).await;
        }
    }
}
