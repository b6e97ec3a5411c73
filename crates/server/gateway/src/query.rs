//! The parameters in a URL. Their values are bytes, because keys are.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use percent_encoding::percent_decode_str;
use prost::Message;
use quorate_proto::level::LEVELS;
use quorate_proto::limits::CUT_MIN;
use quorate_proto::span::KeyRange;
use quorate_proto::v1::{ReadLevel, ReadOptions, SessionToken};
use quorate_util::units::{parse_duration, parse_time};

use crate::error::HttpError;

/// The name and the description of a parameter.
pub(crate) type Parameter = (&'static str, &'static str);
/// The parameters of a route, in groups.
pub(crate) type Parameters = &'static [&'static [Parameter]];

const TIMEOUT: Parameter = ("timeout", "How long the request may take; default 5s, at most 30s.");
const COMMON: &[Parameter] = &[("keyspace", "The keyspace."), TIMEOUT];
const READ: &[Parameter] = &[
    ("consistency", "linearizable, lease, session, bounded, stale or snapshot."),
    ("max_staleness", "The bound of a bounded read, such as 2s."),
    ("at", "The time of a snapshot read."),
    ("session", "For a session read: the Quorate-Session header of an earlier response."),
];
const RANGE: &[Parameter] = &[
    ("prefix", "Only keys that start with this."),
    ("start", "Only this key and later ones."),
    ("end", "Only keys before this one."),
];

pub(crate) const RPC: Parameters = &[&[TIMEOUT]];
pub(crate) const GET: Parameters = &[COMMON, READ];
const KEEP_TTL: Parameter = ("keep_ttl", "true keeps the key's deadline or lease, if it has one.");
pub(crate) const PUT: Parameters =
    &[COMMON, &[("ttl", "Deletes the key after a time, such as 90s."), KEEP_TTL]];
pub(crate) const PATCH: Parameters =
    &[COMMON, &[("ttl", "The time until the key is deleted, such as 90s, or never."), KEEP_TTL]];
pub(crate) const DELETE: Parameters = &[COMMON];
pub(crate) const DELETE_PREFIX: Parameters = &[&[
    ("prefix", "Deletes the keys that start with this. It must not be empty."),
    ("confirm", "Must be true."),
    ("keyspace", "The keyspace. If it is given, it must not be empty."),
    ("timeout", "How long each step may take; default 5s, at most 30s."),
]];
pub(crate) const LIST: Parameters = &[
    COMMON,
    READ,
    RANGE,
    &[
        ("delimiter", "Keys that have this after the prefix become one entry of prefixes."),
        ("contains", "Only keys that contain this."),
        ("values", "true includes the values."),
        ("limit", "The most entries in the page; default 1000, at most 10000."),
        ("cursor", "The field next of the previous page."),
    ],
];
pub(crate) const WATCH: Parameters = &[
    COMMON,
    RANGE,
    &[
        ("key", "Only this key."),
        ("after", "Start with the changes after this time."),
        ("until", "End with the last change up to this time."),
        ("previous", "true includes the previous values."),
        ("ordered", "true orders the changes of all shards by time."),
    ],
];

pub(crate) struct Query(BTreeMap<&'static str, Bytes>);

impl Query {
    /// Rejects unknown names: a misspelled `keyspace` would send a write elsewhere.
    pub fn parse(text: &str, known: Parameters) -> Result<Self, HttpError> {
        let (names, mut values) = (known.iter().copied().flatten().map(|it| it.0), BTreeMap::new());
        for pair in text.split('&').filter(|it| !it.is_empty()) {
            let (given, value) = pair.split_once('=').unwrap_or((pair, ""));
            let Some(name) = names.clone().find(|it| *it == given) else {
                let names = Vec::from_iter(names).join(", ");
                return Err(HttpError::invalid(
                    "",
                    format!("unknown parameter {given:.64}; this request takes {names}"),
                ));
            };
            // It would select every key.
            if name == "key" && value.is_empty() {
                return Err(HttpError::invalid(name, "the key is empty"));
            }
            if values.insert(name, percent_decode_str(&value.replace('+', " ")).collect()).is_some()
            {
                return Err(HttpError::invalid(name, format!("{name} is given twice")));
            }
        }
        Ok(Self(values))
    }

    pub fn bytes(&self, name: &str) -> Bytes {
        self.0.get(name).cloned().unwrap_or_default()
    }

    /// Returns whether a parameter is given, but without a value.
    pub fn is_blank(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(Bytes::is_empty)
    }

    /// Returns the start and the end of the selected keys. An empty end is after all keys.
    pub fn range(&self) -> (Bytes, Bytes) {
        let KeyRange { start, end } = KeyRange::of_prefix(&self.bytes("prefix"));
        let end = [end, self.bytes("end")].into_iter().filter(|it| !it.is_empty()).min();
        (start.max(self.bytes("start")), end.unwrap_or_default())
    }

    pub fn keyspace(&self) -> String {
        String::from_utf8_lossy(&self.bytes("keyspace")).into_owned()
    }

    pub fn parsed<T>(
        &self,
        name: &str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, HttpError> {
        let invalid = || HttpError::invalid(name, format!("{name} must be {expected}"));
        self.0
            .get(name)
            .map(|it| str::from_utf8(it).ok().and_then(parse).ok_or_else(invalid))
            .transpose()
    }

    pub fn flag(&self, name: &str) -> Result<bool, HttpError> {
        let parse = |text: &str| match text {
            "" | "1" | "true" => Some(true),
            "0" | "false" => Some(false),
            _ => None,
        };
        Ok(self.parsed(name, "true or false", parse)?.unwrap_or(false))
    }

    pub fn time(&self, name: &str) -> Result<u64, HttpError> {
        let parse = |text: &str| {
            if let Ok(time) = text.parse::<u64>() {
                return (time == 0 || time >= CUT_MIN).then_some(time);
            }
            let unix = parse_time(text).ok()?.duration_since(UNIX_EPOCH).ok()?;
            (unix.as_millis() << 16 | 0xffff).try_into().ok()
        };
        let expected = "a time from an earlier response, or like 2030-01-31T12:00:00Z";
        Ok(self.parsed(name, expected, parse)?.unwrap_or(0))
    }

    pub fn duration<T: TryFrom<Duration>>(&self, name: &str) -> Result<Option<T>, HttpError> {
        self.parsed(name, "a positive duration, such as 30, 90s or 2h", |text| {
            let duration = text.parse().map(Duration::from_secs).or_else(|_| parse_duration(text));
            duration.ok().filter(|it| !it.is_zero())?.try_into().ok()
        })
    }

    /// A parameter that belongs to one level implies it.
    pub fn read_options(&self) -> Result<ReadOptions, HttpError> {
        let rows = || LEVELS.iter().chain([ReadLevel::Snapshot.row()]);
        let find = |text: &str| rows().find(|row| row.name == text).map(|row| row.level);
        let mut level = self.parsed("consistency", READ[0].1.trim_end_matches('.'), find)?;
        for (name, own) in [
            ("max_staleness", ReadLevel::Bounded),
            ("at", ReadLevel::Snapshot),
            ("session", ReadLevel::Session),
        ] {
            if self.0.contains_key(name) && *level.get_or_insert(own) != own {
                return Err(HttpError::invalid(
                    name,
                    format!("{name} needs consistency={}", own.row().name),
                ));
            }
        }
        let token = |text: &str| SessionToken::decode(opaque(text)?).ok();
        Ok(ReadOptions {
            level: level.unwrap_or_default().into(),
            keyspace_default: level.is_none(),
            token: self.parsed("session", "a Quorate-Session header", token)?,
            max_staleness: self.duration("max_staleness")?,
            at: self.time("at")?,
            history_mark: 0,
        })
    }
}

/// Decodes a cursor or a token.
pub(crate) fn opaque(text: &str) -> Option<Bytes> {
    URL_SAFE_NO_PAD.decode(text).ok().map(Bytes::from)
}
