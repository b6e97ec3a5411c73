//! The steps of which requests consist.

use std::fmt;

use serde::{Deserialize, Serialize};

/// What a step does to its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Reads the key, or only checks a condition if the response has no row for it.
    Get,
    /// Writes a number.
    Put(i64),
    /// Removes the key.
    Delete,
    /// Adds to the number; absent counts as 0.
    Add(i64),
    /// Appends to the list; absent counts as empty. May be implemented as a conditional write.
    Append(i64),
}

/// The precondition of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Expect {
    /// The key is absent.
    Absent,
    /// The key is at this revision; 0 = absent.
    Revision(u64),
    /// The key has this number.
    Value(i64),
}

/// One action on one key, which Elle calls a micro-operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Step {
    /// The key.
    pub key: String,
    /// The action.
    #[serde(rename = "do")]
    pub action: Action,
    /// The precondition. If it fails, no step of the request is applied.
    #[serde(rename = "if", default, skip_serializing_if = "Option::is_none")]
    pub expect: Option<Expect>,
}

impl Step {
    /// A step without a condition.
    #[must_use]
    pub fn new(key: impl Into<String>, action: Action) -> Step {
        Step { key: key.into(), action, expect: None }
    }

    /// Reads a key.
    #[must_use]
    pub fn get(key: impl Into<String>) -> Step {
        Step::new(key, Action::Get)
    }

    /// Writes a number.
    #[must_use]
    pub fn put(key: impl Into<String>, value: i64) -> Step {
        Step::new(key, Action::Put(value))
    }

    /// Adds a precondition.
    #[must_use]
    pub fn on(self, expect: Expect) -> Step {
        Step { expect: Some(expect), ..self }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = &self.key;
        match self.action {
            Action::Get => write!(f, "get {key}"),
            Action::Put(value) => write!(f, "put {key} = {value}"),
            Action::Delete => write!(f, "delete {key}"),
            Action::Add(by) => write!(f, "add {by} to {key}"),
            Action::Append(value) => write!(f, "append {value} to {key}"),
        }?;
        match self.expect {
            None => Ok(()),
            Some(Expect::Absent) => f.write_str(" if absent"),
            Some(Expect::Revision(revision)) => write!(f, " if at revision {revision}"),
            Some(Expect::Value(value)) => write!(f, " if {value}"),
        }
    }
}

/// Lets a history omit fields that have their default value.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
