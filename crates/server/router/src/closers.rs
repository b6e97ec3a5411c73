//! The Ticks that close a time. A shard has at most one in flight, which all its waiters share.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_raft::GroupId;
use quorate_state_machine::LogTime;
use tokio::time::timeout;

/// How long a Tick without an outcome keeps another from being proposed.
const TICK_TIMEOUT: Duration = Duration::from_secs(2);

/// The latest requested time of each shard that has a Tick in flight.
#[derive(Debug, Default)]
pub struct Closers(Arc<Mutex<BTreeMap<GroupId, LogTime>>>);

impl Closers {
    /// Has `time` closed in the background. `propose` logs an entry above a time and returns its
    /// stamp. It is not repeated after a failure, so waiters must request their time again.
    pub(crate) fn request<F: Future<Output = Option<LogTime>> + Send>(
        &self,
        shard: GroupId,
        mut time: LogTime,
        propose: impl Fn(LogTime) -> F + Send + 'static,
    ) {
        match self.0.lock().entry(shard) {
            Entry::Vacant(entry) => entry.insert(time),
            Entry::Occupied(mut entry) => {
                entry.insert(time.max(*entry.get()));
                return;
            }
        };
        let requested = self.0.clone();
        tokio::spawn(async move {
            loop {
                let tick = propose(time);
                let stamp = timeout(TICK_TIMEOUT, tick).await.ok().flatten();
                let mut requested = requested.lock();
                time = requested[&shard];
                if stamp.is_none_or(|stamp| stamp >= time) {
                    requested.remove(&shard);
                    return;
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Requests `times` together, and returns the lower bounds of the proposed Ticks.
    async fn ticks(closers: &Closers, times: &[u64], commits: bool) -> Vec<u64> {
        let proposed = Arc::new(Mutex::new(Vec::new()));
        for time in times {
            let proposed = proposed.clone();
            closers.request(GroupId(1), LogTime(*time), move |after| {
                proposed.lock().push(after.0);
                std::future::ready(commits.then(|| after.next()))
            });
        }
        while !closers.0.lock().is_empty() {
            tokio::task::yield_now().await;
        }
        proposed.lock().clone()
    }

    #[tokio::test]
    async fn waiters_share_ticks() {
        let closers = Closers::default();
        assert_eq!(ticks(&closers, &[10, 20], false).await, [10]);
        assert_eq!(ticks(&closers, &[10, 5, 11], true).await, [10]);
        assert_eq!(ticks(&closers, &[20, 30, 50, 40], true).await, [20, 50]);
    }
}
