//! What an operation does to its key, and the rules that follow from that.
//!
//! No match here has a wildcard, so a new action does not compile until it has every rule. Other
//! code asks these methods instead of listing actions. This module is not a stable interface.

use bytes::Bytes;

use crate::raft::v1::CommandOperation;
use crate::raft::v1::command_operation::Kind;
use crate::v1::BatchOperation;
use crate::v1::batch_operation::Action;
use crate::v1::condition::Expect;
use crate::version::{EXPIRE_LEVEL, KEYSPACE_LEVEL, REVISION_LIST_LEVEL};

/// The action of an operation, whether that is in a request or in a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyAction<'a> {
    /// Stores the value.
    Put(&'a Bytes),
    /// Stores the value under a generated key.
    Append(&'a Bytes),
    /// Adds to a decimal number.
    Increment(i64),
    /// Sets or removes the deadline of a present key.
    Expire,
    /// Removes the key.
    Delete,
    /// Only checks the operation's condition.
    Check,
    /// Reads the key.
    Get,
}

impl<'a> From<&'a Action> for KeyAction<'a> {
    fn from(action: &'a Action) -> Self {
        match action {
            Action::Put(put) => Self::Put(&put.value),
            Action::Increment(increment) => Self::Increment(increment.delta),
            Action::Expire(_) => Self::Expire,
            Action::Delete(_) => Self::Delete,
            Action::Check(_) => Self::Check,
            Action::Get(_) => Self::Get,
        }
    }
}

impl<'a> From<&'a Kind> for KeyAction<'a> {
    fn from(kind: &'a Kind) -> Self {
        match kind {
            Kind::Put(value) => Self::Put(value),
            Kind::Append(value) => Self::Append(value),
            Kind::Increment(delta) => Self::Increment(*delta),
            Kind::Expire(_) => Self::Expire,
            Kind::Delete(_) => Self::Delete,
            Kind::Check(_) => Self::Check,
            Kind::Get(_) => Self::Get,
        }
    }
}

impl<'a> KeyAction<'a> {
    /// Returns the name in kvctl's output and in log summaries.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Put(_) => "put",
            Self::Append(_) => "append",
            Self::Increment(_) => "increment",
            Self::Expire => "expire",
            Self::Delete => "delete",
            Self::Check => "check",
            Self::Get => "get",
        }
    }

    /// Returns the feature level that introduced the action.
    #[must_use]
    pub fn feature_level(self) -> u32 {
        match self {
            Self::Put(_) | Self::Increment(_) | Self::Delete | Self::Check | Self::Get => 1,
            Self::Append(_) => KEYSPACE_LEVEL,
            Self::Expire => EXPIRE_LEVEL,
        }
    }

    /// Returns the value that the action carries.
    #[must_use]
    pub fn value(self) -> Option<&'a Bytes> {
        match self {
            Self::Put(value) | Self::Append(value) => Some(value),
            Self::Increment(_) | Self::Delete | Self::Check | Self::Get | Self::Expire => None,
        }
    }

    /// Returns whether it can change the key. It then needs the write permission and an exclusive
    /// lock.
    #[must_use]
    pub fn may_write(self) -> bool {
        match self {
            Self::Put(_) | Self::Append(_) | Self::Increment(_) | Self::Delete | Self::Expire => {
                true
            }
            Self::Check | Self::Get => false,
        }
    }

    /// Returns whether it stores a new value. It can then create a key and attach it to a lease,
    /// and is subject to quotas.
    #[must_use]
    pub fn stores_value(self) -> bool {
        match self {
            Self::Put(_) | Self::Append(_) | Self::Increment(_) => true,
            Self::Delete | Self::Check | Self::Get | Self::Expire => false,
        }
    }

    /// Returns whether it can write the key's record. It then takes a TTL, and needs disk space.
    #[must_use]
    pub fn writes_record(self) -> bool {
        match self {
            Self::Put(_) | Self::Append(_) | Self::Increment(_) | Self::Expire => true,
            Self::Delete | Self::Check | Self::Get => false,
        }
    }

    /// Returns whether it can remove the key.
    #[must_use]
    pub fn may_delete(self) -> bool {
        match self {
            Self::Delete => true,
            Self::Put(_)
            | Self::Append(_)
            | Self::Increment(_)
            | Self::Check
            | Self::Get
            | Self::Expire => false,
        }
    }

    /// Returns whether a transaction must read the stored value to run it.
    #[must_use]
    pub fn needs_value(self) -> bool {
        match self {
            Self::Increment(_) | Self::Get | Self::Expire => true,
            Self::Put(_) | Self::Append(_) | Self::Delete | Self::Check => false,
        }
    }

    /// Returns whether its result contains the stored value, and never a previous one.
    #[must_use]
    pub fn returns_value(self) -> bool {
        match self {
            Self::Get => true,
            Self::Put(_)
            | Self::Append(_)
            | Self::Increment(_)
            | Self::Delete
            | Self::Check
            | Self::Expire => false,
        }
    }

    /// Returns whether its result can reveal the stored value. It then needs the read permission.
    #[must_use]
    pub fn reveals_value(self) -> bool {
        match self {
            Self::Increment(_) | Self::Check | Self::Get => true,
            Self::Put(_) | Self::Append(_) | Self::Delete | Self::Expire => false,
        }
    }
}

/// Defines the methods of an operation whose action is in `$field`.
macro_rules! operation_methods {
    ($operation:ident.$field:ident) => {
        impl $operation {
            /// Returns the action, unless it is unset or of a later version.
            #[doc(hidden)]
            #[must_use]
            pub fn key_action(&self) -> Option<KeyAction<'_>> {
                self.$field.as_ref().map(KeyAction::from)
            }

            /// Returns whether it is an expire or keeps a TTL, which needs [`EXPIRE_LEVEL`].
            #[doc(hidden)]
            #[must_use]
            pub fn needs_expire(&self) -> bool {
                self.keep_ttl || self.key_action() == Some(KeyAction::Expire)
            }

            /// Returns whether its condition needs [`REVISION_LIST_LEVEL`].
            #[doc(hidden)]
            #[must_use]
            pub fn lists_revisions(&self) -> bool {
                let expect = self.condition.as_ref().and_then(|it| it.expect.as_ref());
                matches!(expect, Some(Expect::RevisionIn(_) | Expect::RevisionNotIn(_)))
            }

            /// Returns the feature level that introduced its action and its options.
            #[doc(hidden)]
            #[must_use]
            pub fn feature_level(&self) -> u32 {
                let of_options = if self.keep_ttl { EXPIRE_LEVEL } else { 0 };
                let of_condition = if self.lists_revisions() { REVISION_LIST_LEVEL } else { 0 };
                let of_action = self.key_action().map_or(0, KeyAction::feature_level);
                of_action.max(of_options).max(of_condition)
            }

            /// See [`KeyAction::may_write`].
            #[doc(hidden)]
            #[must_use]
            pub fn may_write(&self) -> bool {
                self.key_action().is_some_and(KeyAction::may_write)
            }

            /// See [`KeyAction::stores_value`].
            #[doc(hidden)]
            #[must_use]
            pub fn stores_value(&self) -> bool {
                self.key_action().is_some_and(KeyAction::stores_value)
            }

            /// See [`KeyAction::writes_record`].
            #[doc(hidden)]
            #[must_use]
            pub fn writes_record(&self) -> bool {
                self.key_action().is_some_and(KeyAction::writes_record)
            }

            /// See [`KeyAction::returns_value`].
            #[doc(hidden)]
            #[must_use]
            pub fn returns_value(&self) -> bool {
                self.key_action().is_some_and(KeyAction::returns_value)
            }

            /// Returns whether it needs the write permission, and whether the read permission. An
            /// unknown action needs both.
            #[doc(hidden)]
            #[must_use]
            pub fn writes_and_reads(&self) -> (bool, bool) {
                let Some(action) = self.key_action() else { return (true, true) };
                let asks = self.condition.is_some() || self.return_previous;
                (action.may_write(), action.reveals_value() || asks)
            }
        }
    };
}

operation_methods!(BatchOperation.action);
operation_methods!(CommandOperation.kind);
