//! Every version of every key, and which of them a read may return.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use quorate_client::{Client, hash};

use super::losses::Losses;

/// The shards of the default keyspace.
pub const SHARDS: u32 = 2;
/// A keyspace of registers. Its one shard follows those of the default keyspace.
pub const CRDT_KEYSPACE: &str = "registers";
pub const CRDT_SHARD: u64 = SHARDS as u64 + 1;

/// The prefixes of keys. Large values are stored in value files.
pub const LARGE: &str = "large";
pub const SMALL: &str = "small";
pub const CRDT: &str = "crdt";

#[derive(Clone, Copy)]
pub enum Change {
    Put,
    PutWithTtl(Duration),
    Delete,
}

pub type Write = (String, Change);

/// Returns a change of some numbered keys.
pub fn writes(prefix: &str, numbers: impl Iterator<Item = u32>, change: Change) -> Vec<Write> {
    numbers.map(|number| (format!("{prefix}-{number:03}"), change)).collect()
}

/// What a key holds if it is present.
#[derive(Clone, PartialEq, Eq)]
pub struct Stored {
    pub value: Bytes,
    pub has_ttl: bool,
}

#[derive(Clone)]
struct Version {
    stored: Option<Stored>,
    /// The index of its log entry, or `None` if it was not acknowledged.
    index: Option<u64>,
}

#[derive(Clone, Default)]
pub struct Model(BTreeMap<String, Vec<Version>>);

/// Returns a value of which every part names the key and the version.
fn value(key: &str, version: usize) -> Bytes {
    let varied = hash::key_hash(key.as_bytes()) as usize % 1_000 + version;
    let repeats = if key.starts_with(LARGE) { 700 + varied % 300 } else { varied % 30 };
    format!("<{key}/{version}>{}", format!("{key}/{version} ").repeat(repeats)).into()
}

/// Returns the key and the version that the start of a value names.
fn name_at(bytes: &[u8]) -> Option<(&str, usize)> {
    let rest = bytes.strip_prefix(b"<")?;
    let end = rest.iter().take(20).position(|byte| *byte == b'>')?;
    let (key, version) = str::from_utf8(&rest[..end]).ok()?.split_once('/')?;
    Some((key, version.parse().ok()?))
}

/// Returns the key and the length of the value with which `bytes` begin, if they do.
pub fn value_at(bytes: &[u8]) -> Option<(&str, usize)> {
    let (key, version) = name_at(bytes)?;
    let value = value(key, version);
    bytes.starts_with(&value).then_some((key, value.len()))
}

pub fn shard_of(key: &str) -> u64 {
    if key.starts_with(CRDT) {
        return CRDT_SHARD;
    }
    let hash = hash::key_hash(key.as_bytes());
    let owns = |shard: &u64| hash <= hash::even_range(shard - 1, u64::from(SHARDS)).1;
    (1..).find(owns).expect("the last shard ends with the last hash")
}

fn describe(stored: Option<&Stored>) -> String {
    let Some(Stored { value, has_ttl }) = stored else { return "absent".to_owned() };
    let ttl = if *has_ttl { "a" } else { "no" };
    match (name_at(value), value_at(value)) {
        (Some((key, version)), Some((_, len))) if len == value.len() => {
            format!("version {version} of {key} with {ttl} TTL")
        }
        _ => format!("{} bytes that nothing wrote", value.len()),
    }
}

/// Sends a write, and returns its index. CRDT updates all count as the first entry.
async fn send(
    client: &Client,
    (key, change): &Write,
    value: Bytes,
    copies: u32,
    timeout: Duration,
) -> Result<u64, quorate_client::Error> {
    let key = key.clone();
    if key.starts_with(CRDT) {
        client.crdt(CRDT_KEYSPACE).put(key, value).copies(copies).timeout(timeout).await?;
        return Ok(1);
    }
    let receipt = match *change {
        Change::Put => client.put(key, value).timeout(timeout).await?.receipt,
        Change::PutWithTtl(ttl) => client.put(key, value).ttl(ttl).timeout(timeout).await?.receipt,
        Change::Delete => client.delete(key).timeout(timeout).await?.receipt,
    };
    Ok(receipt.expect("a receipt").index)
}

impl Model {
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Writes different keys at once, and records the outcomes. Returns the last error, if any.
    /// `copies` is the number of replicas that must have a CRDT update.
    pub async fn write(
        &mut self,
        client: &Client,
        writes: &[Write],
        copies: u32,
        timeout: Duration,
    ) -> Result<(), String> {
        let next = |(key, _): &Write| value(key, self.0.get(key).map_or(0, Vec::len));
        let values: Vec<Bytes> = writes.iter().map(next).collect();
        let sent = writes.iter().zip(&values);
        let sent = sent.map(|(write, value)| send(client, write, value.clone(), copies, timeout));
        let (outcomes, mut result) = (join_all(sent).await, Ok(()));
        for (((key, change), value), outcome) in writes.iter().zip(values).zip(outcomes) {
            let has_ttl = matches!(change, Change::PutWithTtl(_));
            let stored = (!matches!(change, Change::Delete)).then_some(Stored { value, has_ttl });
            if let Err(error) = &outcome {
                result = Err(format!("a write of {key} fails: {error}"));
            }
            self.0.entry(key.clone()).or_default().push(Version { stored, index: outcome.ok() });
        }
        result
    }

    /// Records that a key had expired by `index`.
    pub fn expired(&mut self, key: &str, index: u64) {
        let versions = self.0.get_mut(key).expect("the key was written");
        versions.push(Version { stored: None, index: Some(index) });
    }

    /// Whether a read may return `found`, after a recovery that named `losses`.
    pub fn allows(&self, key: &str, found: Option<&Stored>, losses: &Losses) -> bool {
        let (Some(versions), shard) = (self.0.get(key), shard_of(key)) else { return false };
        let kept = match shard {
            CRDT_SHARD if losses.may_lack_updates(shard) => 0,
            _ => losses.kept_through(shard).unwrap_or(u64::MAX),
        };
        let oldest = versions.iter().rposition(|it| it.index.is_some_and(|index| index <= kept));
        let is_possible = |(at, it): &(usize, &Version)| Some(*at) >= oldest || it.index.is_none();
        let mut possible = versions.iter().enumerate().filter(is_possible);
        found.is_none() && (oldest.is_none() || losses.names(shard, key))
            || possible.any(|(_, version)| version.stored.as_ref() == found)
    }

    /// Describes a result that is not allowed.
    pub fn mismatch(&self, key: &str, found: Option<&Stored>) -> String {
        let acknowledged = self.0.get(key).into_iter().flatten().rfind(|it| it.index.is_some());
        let expected = describe(acknowledged.and_then(|it| it.stored.as_ref()));
        format!("{key} of shard {} is {}, not {expected}", shard_of(key), describe(found))
    }
}

#[test]
fn only_a_named_loss_excuses_an_absent_key_or_an_older_value() {
    let (key, shard) = ("small-001", shard_of("small-001"));
    let stored = |version| Some(Stored { value: value(key, version), has_ttl: false });
    let versions = (0..3).map(|at| Version { stored: stored(at), index: Some(10 + at as u64) });
    let model = Model([(key.to_owned(), versions.collect())].into());
    let range = |to: &str| format!("range: shard {shard} keyspace default from \"\" to \"{to}\"");
    for (line, allowed) in [
        (range("small-001"), [false, false, false, true]),
        (range("small-001\\x00"), [true, false, false, true]),
        (format!("key: shard {shard} keyspace default key \"{key}\""), [true, false, false, true]),
        (format!("key: shard 9 keyspace default key \"{key}\""), [false, false, false, true]),
        (format!("writes: shard {shard} after index 11, time -"), [false, false, true, true]),
    ] {
        let losses = Losses::parse(&format!("lost {line}")).expect("a plan");
        let found = [None, stored(0), stored(1), stored(2)];
        assert_eq!(found.map(|it| model.allows(key, it.as_ref(), &losses)), allowed, "{line}");
    }
}
