//! Sums the activity of nodes, and reduces it to what a caller may see.

use std::cmp::Reverse;
use std::time::Duration;

use quorate_auth::Principal;
use quorate_metrics::Histogram;
use quorate_proto::v1::{ActivityPoint, GetActivityResponse, Grant, Right};

const HOT_KEYS_MAX: usize = 32;
const LISTED_MAX: usize = 64;
/// Enough for all hot keys that one node can sample.
const PART_SCALE: usize = 3;

/// Combines the reports of nodes. The result still needs [`finish`].
pub(super) fn activity(parts: Vec<GetActivityResponse>) -> GetActivityResponse {
    let mut all = GetActivityResponse::default();
    for part in parts {
        all.history.extend(part.history);
        all.nodes.extend(part.nodes);
        all.shards.extend(part.shards);
        all.hot_keys.extend(part.hot_keys);
        all.users.extend(part.users);
        all.addresses.extend(part.addresses);
        all.keyspaces.extend(part.keyspaces);
        all.prefixes.extend(part.prefixes);
        all.slow_requests.extend(part.slow_requests);
        all.locks.extend(part.locks);
    }
    sum_by(&mut all.history, |it| it.clock_ms, add_point);
    // Some nodes may be about to end the last interval.
    if let [.., before, last] = &all.history[..]
        && last.nodes < before.nodes
    {
        all.history.pop();
    }
    estimate_latencies(&mut all);
    points(&mut all).for_each(|point| point.latency_counts.clear());
    all
}

/// Sums, sorts and limits the lists, without the keys and names that `viewer` may not see.
pub(super) fn finish(all: &mut GetActivityResponse, viewer: Option<&Principal>, is_part: bool) {
    // The node that combines the parts may have to drop most keys for its own viewer.
    let scale = if is_part { PART_SCALE } else { 1 };
    if let Some(viewer) = viewer {
        let may_read = |keyspace: &str, key: &[u8]| {
            viewer.is_granted(&Grant::of_key(Right::Read, key).in_keyspace(keyspace))
        };
        all.hot_keys.retain(|it| may_read(&it.keyspace, &it.key));
        all.locks.retain(|it| may_read(&it.keyspace, &it.key));
        all.shards
            .iter_mut()
            .filter(|it| !viewer.can_see(&it.keyspace))
            .for_each(|it| it.keyspace.clear());
        for slow in &mut all.slow_requests {
            if !viewer.can_see(&slow.keyspace) {
                slow.keyspace.clear();
            }
            if slow.user != viewer.name && !viewer.has(Right::Security) {
                slow.user.clear();
            }
        }
    }
    estimate_latencies(all);
    sum_by(
        &mut all.shards,
        |it| it.shard,
        |sum, it| {
            sum.reads += it.reads;
            sum.writes += it.writes;
        },
    );
    all.shards.sort_by(|a, b| (b.reads + b.writes).total_cmp(&(a.reads + a.writes)));
    sum_by(
        &mut all.hot_keys,
        |it| (it.keyspace.clone(), it.key.clone()),
        |sum, it| {
            sum.reads += it.reads;
            sum.writes += it.writes;
        },
    );
    all.hot_keys.sort_by(|a, b| (b.reads + b.writes).total_cmp(&(a.reads + a.writes)));
    all.hot_keys.truncate(HOT_KEYS_MAX * scale);
    all.slow_requests.sort_by_key(|it| Reverse(it.clock_ms));
    all.slow_requests.truncate(LISTED_MAX);
    all.locks.sort_by_key(|it| Reverse(it.waiters));
    all.locks.truncate(LISTED_MAX * scale);
}

/// Sorts by `key`, and adds up the items that share one.
fn sum_by<T, K: Ord>(items: &mut Vec<T>, key: fn(&T) -> K, add: fn(&mut T, &T)) {
    items.sort_by_cached_key(key);
    items.dedup_by(|next, sum| (key(next) == key(sum)).then(|| add(sum, next)).is_some());
}

fn add_point(sum: &mut ActivityPoint, point: &ActivityPoint) {
    sum.reads += point.reads;
    sum.writes += point.writes;
    sum.errors += point.errors;
    sum.disk_bytes += point.disk_bytes;
    sum.nodes += point.nodes;
    sum.members = sum.members.max(point.members);
    sum.latency_counts.iter_mut().zip(&point.latency_counts).for_each(|(sum, it)| *sum += it);
}

fn points(all: &mut GetActivityResponse) -> impl Iterator<Item = &mut ActivityPoint> {
    all.history.iter_mut().chain(all.nodes.iter_mut().filter_map(|it| it.point.as_mut()))
}

fn estimate_latencies(all: &mut GetActivityResponse) {
    let buckets = Histogram::latency();
    for point in points(all).filter(|it| it.latency_counts.iter().any(|count| *count > 0)) {
        let seconds = [0.5, 0.99].map(|it| buckets.quantile(&point.latency_counts, it));
        [point.p50, point.p99] = seconds.map(|it| Duration::from_secs_f64(it).try_into().ok());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(times: &[u64], requests: u32, millis: u64) -> GetActivityResponse {
        let latency = Histogram::latency();
        (0..requests).for_each(|_| latency.observe_duration(Duration::from_millis(millis)));
        let point = ActivityPoint {
            reads: requests as f32,
            nodes: 1,
            members: 3,
            latency_counts: latency.take_counts(),
            ..Default::default()
        };
        let history = times.iter().map(|&clock_ms| ActivityPoint { clock_ms, ..point.clone() });
        GetActivityResponse { history: history.collect(), ..Default::default() }
    }

    #[test]
    fn quantiles_are_over_all_requests_and_an_incomplete_interval_is_omitted() {
        let all = activity(vec![node(&[5_000, 10_000], 90, 3), node(&[5_000], 10, 700)]);
        let [point] = &all.history[..] else { panic!("{all:?}") };
        assert_eq!((point.reads, point.nodes, point.members), (100.0, 2, 3));
        let [p50, p99] = [point.p50, point.p99].map(|it| it.unwrap().nanos / 1_000_000);
        assert!((2..5).contains(&p50), "{point:?}");
        assert!((500..1000).contains(&p99), "{point:?}");
    }
}
