//! Builders for compares: a subject, one of its quantities, and a relation to an operand.

use bytes::Bytes;
use quorate_proto::span::after_prefix;
use quorate_proto::v1::compare::{Subject, Target};
use quorate_proto::v1::{Compare, Relation, TxnRange};

/// Selects one key to compare.
pub fn key(key: impl Into<Bytes>) -> Key {
    Key(key.into())
}

/// Selects the keys from `start` up to, but excluding, `end`. An empty bound means none.
pub fn range(start: impl Into<Bytes>, end: impl Into<Bytes>) -> KeyRange {
    KeyRange(TxnRange { start: start.into(), end: end.into() })
}

/// Selects the keys that begin with `prefix`.
pub fn prefix(prefix: impl Into<Bytes>) -> KeyRange {
    let start = prefix.into();
    KeyRange(TxnRange { end: after_prefix(&start), start })
}

/// The key of a compare, created by [`key`].
#[derive(Clone, Debug)]
#[must_use]
pub struct Key(Bytes);

/// A range of keys, created by [`range`] or [`prefix`]. Except for [`count`](Self::count), a
/// compare holds if it holds for every key that is present.
#[derive(Clone, Debug)]
#[must_use]
pub struct KeyRange(TxnRange);

impl From<KeyRange> for TxnRange {
    fn from(range: KeyRange) -> TxnRange {
        range.0
    }
}

macro_rules! quantities {
    ($subject:path) => {
        /// Compares the value, in byte order. Every relation is false for an absent key.
        pub fn value(self) -> Value {
            Value { subject: $subject(self.0) }
        }

        /// Compares the value as a decimal integer, which is 0 for an absent key. Every relation is
        /// false for any other value.
        pub fn number(self) -> Quantity<i64> {
            Quantity { subject: $subject(self.0), target: Target::Number }
        }

        /// Compares the revision, which is 0 for an absent key.
        pub fn revision(self) -> Quantity<u64> {
            Quantity { subject: $subject(self.0), target: Target::Revision }
        }

        /// Compares the create revision, which is 0 for an absent key.
        pub fn create_revision(self) -> Quantity<u64> {
            Quantity { subject: $subject(self.0), target: Target::CreateRevision }
        }

        /// Compares the log time of the last write, which is 0 for an absent key.
        pub fn log_time(self) -> Quantity<u64> {
            Quantity { subject: $subject(self.0), target: Target::LogTime }
        }

        /// Compares the lease id, which is 0 for a key that has no lease or is absent.
        pub fn lease(self) -> Quantity<u64> {
            Quantity { subject: $subject(self.0), target: Target::LeaseId }
        }

        /// Compares the number of keys that are present.
        pub fn count(self) -> Quantity<u64> {
            Quantity { subject: $subject(self.0), target: Target::Count }
        }
    };
}

impl Key {
    quantities!(Subject::Key);

    /// Holds if the key is present.
    #[must_use]
    pub fn exists(self) -> Compare {
        self.count().eq(1)
    }

    /// Holds if the key is absent.
    #[must_use]
    pub fn is_absent(self) -> Compare {
        self.count().eq(0)
    }
}

impl KeyRange {
    quantities!(Subject::Range);
}

macro_rules! relations {
    ($operand:ty) => {
        relations!($operand: eq Equal "equals", ne NotEqual "differs from", lt Less "is less than",
            le LessOrEqual "is at most", gt Greater "exceeds", ge GreaterOrEqual "is at least");
    };
    ($operand:ty: $($method:ident $relation:ident $words:literal),+) => {$(
        #[doc = concat!("Holds if it ", $words, " `operand`.")]
        #[must_use]
        pub fn $method(self, operand: $operand) -> Compare {
            Compare {
                target: Some(self.target(operand)),
                subject: Some(self.subject),
                relation: Relation::$relation.into(),
            }
        }
    )+};
}

/// A stored value, as the left side of a compare.
#[derive(Clone, Debug)]
#[must_use]
pub struct Value {
    subject: Subject,
}

impl Value {
    relations!(impl Into<Bytes>);

    fn target(&self, operand: impl Into<Bytes>) -> Target {
        Target::Value(operand.into())
    }
}

/// A stored number, as the left side of a compare.
#[derive(Clone, Debug)]
#[must_use]
pub struct Quantity<T> {
    subject: Subject,
    target: fn(T) -> Target,
}

impl<T> Quantity<T> {
    relations!(T);

    fn target(&self, operand: T) -> Target {
        (self.target)(operand)
    }
}
