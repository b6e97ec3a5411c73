//! The names of chains and objects. Anything with another name is ignored and never deleted.

use std::fmt;
use std::time::SystemTime;

use prost::Message;

use crate::envelope::sha256;
use crate::{Kind, Source, time};

/// The greatest sequence that fits in a name.
pub(crate) const SEQUENCE_MAX: u64 = 9_999_999_999;

/// The form of a chain's name.
const PATTERN: &str = "xxxxxxxxTxxxxxxZ-xxxxxxxxxxxx-xxxxxxxx";

/// The name of an object. It holds no free text, so it cannot lead out of its directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Name {
    Head,
    Manifest(u64),
    Data {
        kind: Kind,
        sequence: u64,
        writer: u64,
        number: u64,
    },
    /// Marks a backup in progress.
    Writer(u64),
    /// Marks a restore in progress.
    Reader(u64),
    /// A file that has not yet been moved to its name.
    Partial(u64),
    /// Marks a chain whose removal has begun.
    Pruned,
    /// Names a chain in the catalog.
    Entry([u8; PATTERN.len()]),
}

impl Name {
    pub fn entry(chain: &str) -> Option<Self> {
        chain.as_bytes().try_into().ok().filter(|_| is_chain(chain)).map(Self::Entry)
    }

    pub fn parse(text: &str) -> Option<Self> {
        let id = |text| u64::from_str_radix(text, 16).ok();
        let position = |text: &str| text.parse().ok().filter(|n| (1..=SEQUENCE_MAX).contains(n));
        let name = match text.split('-').collect::<Vec<_>>()[..] {
            ["head"] => Self::Head,
            ["chain", ..] => Self::entry(text.strip_prefix("chain-")?)?,
            ["pruned"] => Self::Pruned,
            ["manifest", sequence] => Self::Manifest(position(sequence)?),
            ["writer", writer] => Self::Writer(id(writer)?),
            ["reader", reader] => Self::Reader(id(reader)?),
            ["partial", file] => Self::Partial(id(file)?),
            [kind, sequence, writer, number] => Self::Data {
                kind: [Kind::Base, Kind::Changes, Kind::Crdt, Kind::Users]
                    .into_iter()
                    .find(|it| prefix(*it) == kind)?,
                sequence: position(sequence)?,
                writer: id(writer)?,
                number: number.parse().ok()?,
            },
            _ => return None,
        };
        (name.to_string() == text).then_some(name)
    }

    /// The path within the location.
    pub fn path(self, chain: &str) -> String {
        format!("{chain}/{self}")
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Head => f.write_str("head"),
            Self::Pruned => f.write_str("pruned"),
            Self::Entry(chain) => write!(f, "chain-{}", chain.escape_ascii()),
            Self::Manifest(sequence) => write!(f, "manifest-{sequence:010}"),
            Self::Writer(id) => write!(f, "writer-{id:016x}"),
            Self::Reader(id) => write!(f, "reader-{id:016x}"),
            Self::Partial(id) => write!(f, "partial-{id:016x}"),
            Self::Data { kind, sequence, writer, number } => {
                write!(f, "{}-{sequence:010}-{writer:016x}-{number:06}", prefix(kind))
            }
        }
    }
}

fn prefix(kind: Kind) -> &'static str {
    match kind {
        Kind::Base => "base",
        Kind::Changes => "changes",
        Kind::Crdt => "crdt",
        Kind::Users => "users",
        Kind::Unspecified => "unknown",
    }
}

/// Returns a unique name for a chain: `TIME-SOURCE-RANDOM`.
pub(crate) fn new_chain(source: &Source) -> String {
    let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    format!("{}-{}-{:08x}", now.replace(['-', ':'], ""), tag(source), rand::random::<u32>())
}

/// Identifies a source in the names of its chains, even if their manifests are lost.
pub(crate) fn tag(source: &Source) -> String {
    hex::encode(&sha256(&source.encode_to_vec())[..6])
}

pub(crate) fn tag_of(chain: &str) -> &str {
    chain.split('-').nth(1).unwrap_or_default()
}

/// Returns the end of the second in which a chain was created, or `None` for any other name.
pub(crate) fn created(chain: &str) -> Option<u64> {
    let fits = |(byte, wanted): (u8, u8)| match wanted {
        b'x' => byte.is_ascii_hexdigit(),
        _ => byte == wanted,
    };
    if chain.len() != PATTERN.len() || !chain.bytes().zip(PATTERN.bytes()).all(fits) {
        return None;
    }
    let [year, month, day_hour, minute, second] =
        [0..4, 4..6, 6..11, 11..13, 13..15].map(|part| &chain[part]);
    let text = format!("{year}-{month}-{day_hour}:{minute}:{second}.999Z");
    humantime::parse_rfc3339(&text).ok().map(time::from_system)
}

pub(crate) fn is_chain(name: &str) -> bool {
    created(name).is_some()
}
