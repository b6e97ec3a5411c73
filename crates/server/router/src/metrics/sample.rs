//! A sample of the requests that clients sent in the current interval, which names the causes of
//! the load: users, addresses, keyspaces, prefixes and keys.

mod subject;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_auth::RequiredPermissions;
use quorate_proto::keyspace::{DEFAULT_KEYSPACE, is_default};
use quorate_proto::method::{Method, MethodClass};
use quorate_proto::v1::{HotKey, LoadSource};

use subject::Subject;

/// The requests in the reservoir sample. Of n requests, about 256 ln(n / 256) more take its lock.
const SAMPLED: usize = 256;
/// How often a name must be in a full sample to be reported.
const HITS_MIN: usize = 3;

/// A request that a client has sent to this node.
pub struct Arrival<'a> {
    /// Its method, if that is known.
    pub method: Option<Method>,
    /// Its body.
    pub request: &'a dyn RequiredPermissions,
    /// The keyspace that it uses, if any. The name may be unknown, but has a bounded length.
    pub keyspace: Option<&'a str>,
    /// The authenticated user, if there is one.
    pub user: Option<String>,
    /// The address of the client.
    pub address: Option<IpAddr>,
    /// Whether the node refused it at once.
    pub is_refused: bool,
}

/// What the sample keeps of an [`Arrival`].
struct Sampled {
    user: Option<String>,
    address: Option<IpAddr>,
    keyspace: Option<String>,
    subject: Option<Subject>,
    is_write: bool,
    is_refused: bool,
}

impl Sampled {
    fn of(arrival: Arrival<'_>) -> Self {
        let Arrival { method, request, keyspace, user, address, is_refused } = arrival;
        let subject = keyspace.and_then(|_| Subject::choose(request));
        let class = method.map(Method::class);
        Self {
            user,
            address: address.map(|it| it.to_canonical()),
            keyspace: keyspace
                .map(|it| String::from(if is_default(it) { DEFAULT_KEYSPACE } else { it })),
            is_write: matches!(class, Some(MethodClass::KeyWrite | MethodClass::MetaWrite))
                || subject.as_ref().is_some_and(|it| it.is_write),
            subject,
            is_refused,
        }
    }

    fn located(&self) -> Option<(&str, &Subject)> {
        self.keyspace.as_deref().zip(self.subject.as_ref())
    }
}

/// The estimated load of an interval, in no particular order.
#[derive(Default)]
pub struct SampledLoad {
    /// By user.
    pub users: Vec<LoadSource>,
    /// By client address.
    pub addresses: Vec<LoadSource>,
    /// By keyspace, which may not exist.
    pub keyspaces: Vec<LoadSource>,
    /// By prefix. A request also counts for the shorter prefixes of its key.
    pub prefixes: Vec<LoadSource>,
    /// By key.
    pub keys: Vec<HotKey>,
}

/// A uniform sample of a fixed size.
#[derive(Default)]
pub struct RequestSample {
    /// The requests from which `kept` is drawn.
    offered: AtomicU64,
    kept: Mutex<Vec<Sampled>>,
}

impl RequestSample {
    /// Offers a request. Unless it is drawn, this neither calls `describe`, locks nor allocates.
    pub fn offer<'a>(&self, describe: impl FnOnce() -> Arrival<'a>) {
        let slot = rand::random_range(0..=self.offered.fetch_add(1, Relaxed)) as usize;
        if slot < SAMPLED {
            self.keep(slot, describe());
        }
    }

    #[cold]
    fn keep(&self, slot: usize, arrival: Arrival<'_>) {
        let (sampled, mut kept) = (Sampled::of(arrival), self.kept.lock());
        match kept.len() {
            SAMPLED => kept[slot] = sampled,
            _ => kept.push(sampled),
        }
    }

    /// Ends an interval of this length.
    pub fn take(&self, seconds: f32) -> SampledLoad {
        let offered = self.offered.swap(0, Relaxed) as f32 / seconds;
        let kept = std::mem::take(&mut *self.kept.lock());
        let tally = Tally { sample: &kept, weight: offered / kept.len() as f32 };
        let users = tally.by(|it| it.user.as_deref().map(|user| (user, it.is_write)));
        let addresses = tally.by(|it| it.address.map(|address| (address, it.is_write)));
        let keyspaces = tally.by(|it| it.keyspace.as_deref().map(|name| (name, it.is_write)));
        let prefixes = tally.by(|it| {
            it.located().into_iter().flat_map(|(keyspace, subject)| {
                subject.prefixes().into_iter().map(move |it| ((keyspace, it), subject.is_write))
            })
        });
        let keys = tally.by(|it| {
            let (keyspace, subject) = it.located().filter(|(_, subject)| !subject.is_range)?;
            Some(((keyspace, subject.key.as_slice()), subject.is_write))
        });
        SampledLoad {
            users: named(users, |user, it| LoadSource { user: user.to_owned(), ..it }),
            addresses: named(addresses, |ip, it| LoadSource { address: ip.to_string(), ..it }),
            keyspaces: named(keyspaces, |name, it| LoadSource { keyspace: name.to_owned(), ..it }),
            prefixes: named(prefixes, |(keyspace, prefix), it| LoadSource {
                keyspace: keyspace.to_owned(),
                prefix: Bytes::copy_from_slice(prefix),
                ..it
            }),
            keys: named(keys, |(keyspace, key), it| HotKey {
                keyspace: keyspace.to_owned(),
                key: Bytes::copy_from_slice(key),
                reads: it.reads,
                writes: it.writes,
            }),
        }
    }
}

struct Tally<'a> {
    sample: &'a [Sampled],
    /// The requests per second for which each sampled one stands.
    weight: f32,
}

impl<'a> Tally<'a> {
    /// Adds up the rates by name. `names` returns those of a request, and whether it writes each.
    fn by<K: Ord, I>(&self, names: impl Fn(&'a Sampled) -> I) -> Vec<(K, LoadSource)>
    where
        I: IntoIterator<Item = (K, bool)>,
    {
        let mut sums = BTreeMap::<K, (usize, LoadSource)>::new();
        let rate_if = |counts: bool| if counts { self.weight } else { 0.0 };
        for request in self.sample {
            for (name, is_write) in names(request) {
                let (hits, sum) = sums.entry(name).or_default();
                *hits += 1;
                sum.reads += rate_if(!is_write);
                sum.writes += rate_if(is_write);
                sum.ranges += rate_if(request.subject.as_ref().is_some_and(|it| it.is_range));
                sum.refused += rate_if(request.is_refused);
            }
        }
        // Under a uniform load, each sampled name would seem to have 1/256 of it.
        let hits_min = if self.sample.len() < SAMPLED { 1 } else { HITS_MIN };
        let frequent = sums.into_iter().filter(|(_, (hits, _))| *hits >= hits_min);
        frequent.map(|(name, (_, sum))| (name, sum)).collect()
    }
}

fn named<K, T>(sums: Vec<(K, LoadSource)>, row: impl Fn(K, LoadSource) -> T) -> Vec<T> {
    sums.into_iter().map(|(name, sum)| row(name, sum)).collect()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use quorate_proto::v1::{GetRequest, ScanRequest};

    use super::*;

    fn arrival<'a>(user: &str, request: &'a dyn RequiredPermissions) -> Arrival<'a> {
        Arrival {
            method: Some(Method::Get),
            request,
            keyspace: Some(request.keyspace()),
            user: Some(user.to_owned()),
            address: Some(Ipv4Addr::LOCALHOST.to_ipv6_mapped().into()),
            is_refused: false,
        }
    }

    fn get(key: String) -> GetRequest {
        GetRequest { key: key.into(), ..Default::default() }
    }

    #[test]
    fn a_key_that_becomes_hot_late_gets_its_share_of_a_bounded_sample() {
        let (sample, mut described) = (RequestSample::default(), 0);
        for number in 0..20_000 {
            let request = get(if number < 10_000 { number.to_string() } else { "hot".to_owned() });
            sample.offer(|| {
                described += 1;
                arrival("ada", &request)
            });
        }
        // About 1,370 are expected.
        assert!(described < 2_000, "{described}");
        let keys = sample.take(10.0).keys;
        let [hot] = &keys[..] else { panic!("{keys:?}") };
        // More than six standard deviations.
        assert!(hot.key == "hot" && (600.0..1400.0).contains(&hot.reads), "{hot:?}");
        assert_eq!(sample.take(10.0).keys, []);
    }

    #[test]
    fn a_flood_over_many_keys_is_named_by_its_user_address_keyspace_and_prefix() {
        let sample = RequestSample::default();
        for number in 0..20_000 {
            let request = get(format!("catalog/{number}/price"));
            sample.offer(|| arrival("crawler", &request));
        }
        let load = sample.take(10.0);
        let all = || LoadSource { reads: 2_000.0, ..Default::default() };
        assert_eq!(load.users, [LoadSource { user: "crawler".into(), ..all() }]);
        assert_eq!(load.addresses, [LoadSource { address: "127.0.0.1".into(), ..all() }]);
        let keyspace = LoadSource { keyspace: "default".into(), ..all() };
        assert_eq!(load.prefixes, [LoadSource { prefix: "catalog/".into(), ..keyspace.clone() }]);
        assert_eq!(load.keyspaces, [keyspace]);
        assert_eq!(load.keys, []);
    }

    #[test]
    fn scans_and_refused_requests_count_and_are_told_apart() {
        let sample = RequestSample::default();
        let scan =
            ScanRequest { keyspace: "shop".into(), prefix: "a/".into(), ..Default::default() };
        sample.offer(|| arrival("ada", &scan));
        let method = Some(Method::Put);
        sample.offer(|| Arrival {
            method,
            keyspace: None,
            is_refused: true,
            ..arrival("ada", &())
        });
        let load = sample.take(1.0);
        let scanned = || LoadSource { reads: 1.0, ranges: 1.0, ..Default::default() };
        let user = LoadSource { user: "ada".into(), writes: 1.0, refused: 1.0, ..scanned() };
        assert_eq!(load.users, [user]);
        let prefix = LoadSource { keyspace: "shop".into(), prefix: "a/".into(), ..scanned() };
        assert_eq!(load.prefixes, [prefix]);
        assert_eq!(load.keys, []);
    }
}
