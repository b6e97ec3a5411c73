//! Detects when a cluster has come to rest.

use std::time::{Duration, Instant};

use quorate_client::Client;
use quorate_proto::v1::ClusterMap;

/// A cluster whose map still changes after this long counts as restless.
pub(super) const LIMIT: Duration = Duration::from_secs(300);

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The last change of a cluster's map.
#[derive(Default)]
struct Changes {
    epoch: Option<u64>,
    last: Duration,
}

impl Changes {
    /// Notes the map at a time, and returns the time of the last change. A move or split in
    /// progress counts as one, and so does a map that could not be fetched.
    fn note(&mut self, map: Option<&ClusterMap>, now: Duration) -> Duration {
        let is_unchanged = map.is_some_and(|map| {
            let before = self.epoch.replace(map.epoch).unwrap_or(map.epoch);
            before == map.epoch && map.moves.is_empty() && map.reshardings.is_empty()
        });
        if !is_unchanged {
            self.last = now;
        }
        self.last
    }
}

/// Waits until the map has not changed for `stable_for`. Returns the time from `begun` to its last
/// change, or `None` once that exceeds [`LIMIT`].
pub(super) async fn wait(
    client: &Client,
    begun: Instant,
    stable_for: Duration,
) -> Option<Duration> {
    let mut changes = Changes { epoch: None, last: begun.elapsed() };
    loop {
        let last = changes.note(client.map().await.ok().as_ref(), begun.elapsed());
        if last > LIMIT {
            return None;
        }
        if begun.elapsed() >= last + stable_for {
            return Some(last);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::{MapMove, MapResharding};

    use super::*;

    #[test]
    fn a_new_epoch_work_in_progress_and_silence_count_as_changes() {
        let of = |epoch| ClusterMap { epoch, ..ClusterMap::default() };
        let moving = ClusterMap { moves: vec![MapMove::default()], ..of(2) };
        let splitting = ClusterMap { reshardings: vec![MapResharding::default()], ..of(2) };
        let maps = [
            Some(of(1)),
            Some(of(2)),
            Some(of(2)),
            Some(moving),
            Some(splitting),
            None,
            Some(of(2)),
        ];
        let mut changes = Changes::default();
        let note = |(second, map): (u64, Option<ClusterMap>)| {
            changes.note(map.as_ref(), Duration::from_secs(second)).as_secs()
        };
        assert_eq!(Vec::from_iter((1..).zip(maps).map(note)), [0, 2, 2, 4, 5, 6, 6]);
    }
}
