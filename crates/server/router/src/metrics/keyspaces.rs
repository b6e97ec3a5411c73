//! Requests by keyspace, in a bounded number of series.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use quorate_metrics::registered;
use quorate_proto::keyspace::{DEFAULT_KEYSPACE, is_default};

/// The keyspaces that get a series, besides the default one.
const SERIES_MAX: usize = 256;
/// The label of all others, and of names that do not exist. No keyspace can have it.
const OTHERS: &str = "?";

type Labels = [(&'static str, String); 1];

/// Counts requests by keyspace. Only the first request for a keyspace locks or allocates.
pub struct KeyspaceRequests {
    /// Locked while `named` is replaced.
    family: Mutex<Family<Labels, Counter>>,
    named: ArcSwap<BTreeMap<String, Counter>>,
    default: Counter,
    others: Counter,
}

impl KeyspaceRequests {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let help = "Requests that clients sent to this node, by keyspace";
        let family: Family<Labels, Counter> =
            registered(registry, "keyspace_requests", help, Family::default());
        let [default, others] =
            [DEFAULT_KEYSPACE, OTHERS].map(|name| family.get_or_create_owned(&labels(name)));
        Self { family: Mutex::new(family), named: ArcSwap::default(), default, others }
    }

    /// Counts a request. `exists` is called only for a keyspace without a series.
    pub fn count(&self, keyspace: &str, exists: impl FnOnce() -> bool) {
        if is_default(keyspace) {
            self.default.inc();
            return;
        }
        let named = self.named.load();
        match named.get(keyspace) {
            Some(counter) => counter.inc(),
            None if named.len() < SERIES_MAX && exists() => self.add(keyspace).inc(),
            None => self.others.inc(),
        };
    }

    #[cold]
    fn add(&self, keyspace: &str) -> Counter {
        let family = self.family.lock();
        let mut named = BTreeMap::clone(&self.named.load_full());
        if named.len() >= SERIES_MAX {
            return named.get(keyspace).unwrap_or(&self.others).clone();
        }
        let counter = family.get_or_create_owned(&labels(keyspace));
        named.insert(keyspace.to_owned(), counter.clone());
        self.named.store(Arc::new(named));
        counter
    }

    /// Removes the series of dropped keyspaces, which makes room for others.
    pub fn retain(&self, exists: impl Fn(&str) -> bool) {
        let family = self.family.lock();
        let mut named = BTreeMap::clone(&self.named.load_full());
        named.retain(|name, _| {
            let is_kept = exists(name);
            if !is_kept {
                family.remove(&labels(name));
            }
            is_kept
        });
        self.named.store(Arc::new(named));
    }
}

fn labels(keyspace: &str) -> Labels {
    [("keyspace", keyspace.to_owned())]
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;

    use super::*;

    #[test]
    fn series_are_bounded_and_a_dropped_keyspace_frees_its_own() {
        let mut registry = Registry::default();
        let requests = KeyspaceRequests::register(&mut registry);
        let page = || {
            let mut text = String::new();
            encode(&mut text, &registry).unwrap();
            text
        };
        let has = |name: &str, count: u64| {
            page().contains(&format!("keyspace_requests_total{{keyspace=\"{name}\"}} {count}\n"))
        };
        requests.count("", || unreachable!());
        requests.count("invented", || false);
        (0..SERIES_MAX + 9).for_each(|number| requests.count(&format!("k{number}"), || true));
        requests.count("k0", || unreachable!());
        assert!(has("default", 1) && has("k0", 2) && has("?", 10), "{}", page());
        assert_eq!(page().matches("_total{").count(), SERIES_MAX + 2);

        requests.retain(|name| name != "k0");
        requests.count("late", || true);
        assert!(has("late", 1) && has("k1", 1) && !page().contains("\"k0\""), "{}", page());
    }
}
