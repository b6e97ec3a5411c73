//! Values and the reported content of a key.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A decoded value.
///
/// The checks are strongest if all writes to a key use distinct numbers.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Value {
    /// The value of a register or counter.
    Number(i64),
    /// A list, to which numbers are appended.
    List(Vec<i64>),
}

impl From<i64> for Value {
    fn from(number: i64) -> Value {
        Value::Number(number)
    }
}

impl From<Vec<i64>> for Value {
    fn from(list: Vec<i64>) -> Value {
        Value::List(list)
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Number(number) => write!(f, "{number}"),
            Value::List(list) => match &list[..] {
                [first, .., before, last] if list.len() > 9 => {
                    write!(f, "[{first}, … {before}, {last}] ({} elements)", list.len())
                }
                list => write!(f, "{list:?}"),
            },
        }
    }
}

/// The reported content of a key. In JSON it is a missing field, `null`, or the value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "Option<Value>", into = "Option<Value>")]
pub enum Content {
    /// Not reported.
    #[default]
    Hidden,
    /// The key is absent.
    Absent,
    /// The key has this value.
    Value(Value),
}

impl Content {
    pub(crate) fn is_hidden(&self) -> bool {
        *self == Content::Hidden
    }

    /// Whether both reports can describe the same state.
    pub(crate) fn agrees(&self, other: &Content) -> bool {
        self.is_hidden() || other.is_hidden() || self == other
    }

    /// Returns the elements of a list, or a number as a single element.
    #[must_use]
    pub fn elements(&self) -> &[i64] {
        match self {
            Content::Value(Value::Number(number)) => std::slice::from_ref(number),
            Content::Value(Value::List(list)) => list,
            Content::Hidden | Content::Absent => &[],
        }
    }
}

impl From<Option<Value>> for Content {
    fn from(value: Option<Value>) -> Content {
        value.map_or(Content::Absent, Content::Value)
    }
}

impl From<Content> for Option<Value> {
    fn from(content: Content) -> Option<Value> {
        match content {
            Content::Value(value) => Some(value),
            Content::Hidden | Content::Absent => None,
        }
    }
}

impl fmt::Display for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Content::Hidden => f.write_str("?"),
            Content::Absent => f.write_str("absent"),
            Content::Value(value) => write!(f, "{value}"),
        }
    }
}
