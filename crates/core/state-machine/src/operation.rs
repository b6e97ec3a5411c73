//! The effect of an operation on its key, in a write or a transaction, and its result in a write.

pub(crate) mod append;
pub(crate) mod number;

use bytes::Bytes;
use quorate_proto::key_action::KeyAction;

use crate::change::Lifetime;
use crate::codec::{RowReader, put_bytes, put_varint};
use crate::error::DecodeError;
use crate::log_time::LogTime;

/// An operation whose write is applied, because all conditions hold.
#[derive(Clone, Copy)]
pub(crate) struct Operation<'a> {
    pub action: KeyAction<'a>,
    /// The deadline or lease that the operation names.
    pub lifetime: Lifetime,
    /// Whether the key's own deadline or lease takes precedence.
    pub keep_ttl: bool,
}

/// An operation's change to its key.
pub(crate) enum Mutation {
    None,
    /// Replaces the record. An increment also reports its `sum`.
    Store {
        value: Bytes,
        lifetime: Lifetime,
        sum: Option<i64>,
    },
    /// Replaces the lifetime of the key, which is present.
    Expire(Lifetime),
    /// Removes the key, which is present.
    Delete,
}

/// Why an increment rejects its whole write or transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BadSum {
    NotANumber,
    Overflow,
}

impl Operation<'_> {
    /// Computes the change to a key from its value and lifetime, if it is present. A value that is
    /// too long for a number may be given as empty.
    pub fn evaluate(self, current: Option<(&[u8], Lifetime)>) -> Result<Mutation, BadSum> {
        let stored = current.map(|(_, lifetime)| lifetime).unwrap_or_default();
        let own = if self.keep_ttl { stored.or(self.lifetime) } else { self.lifetime };
        Ok(match self.action {
            KeyAction::Put(value) | KeyAction::Append(value) => {
                Mutation::Store { value: value.clone(), lifetime: own, sum: None }
            }
            KeyAction::Increment(delta) => {
                let before = current.map_or(Some(0), |(value, _)| number::parse_number(value));
                let before = before.ok_or(BadSum::NotANumber)?;
                let sum = before.checked_add(delta).ok_or(BadSum::Overflow)?;
                let (value, lifetime) = (sum.to_string().into(), own.or(stored));
                Mutation::Store { value, lifetime, sum: Some(sum) }
            }
            KeyAction::Expire => {
                // A deadline replaces a lease, but removing the deadline leaves the lease.
                let lifetime = own.or(Lifetime { expiry: None, ..stored });
                let changes = current.is_some() && lifetime != stored;
                if changes { Mutation::Expire(lifetime) } else { Mutation::None }
            }
            KeyAction::Delete if current.is_some() => Mutation::Delete,
            KeyAction::Delete | KeyAction::Check | KeyAction::Get => Mutation::None,
        })
    }
}

/// The result of one operation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OperationResult {
    /// Whether the operation's own condition held; true if it has none.
    pub condition_held: bool,
    /// Whether the key was present before the write.
    pub found: bool,
    /// The key's revision: the entry's index if this operation wrote or removed the key, and 0 if
    /// the key was and remains absent.
    pub revision: u64,
    /// The index at which the present key was created; 0 means it is absent.
    pub create_revision: u64,
    /// The log time of the entry at `revision`; 0 means none.
    pub log_time: LogTime,
    /// The key's value before the write; `None` means not requested, or absent.
    pub previous: Option<PreviousValue>,
    /// The new value after an applied increment.
    pub number: Option<i64>,
    /// The value that a get read.
    pub read: ReadValue,
    /// The deadline that a get read, in Unix milliseconds; 0 means none, or a cached response.
    pub expires_at_ms: u64,
    /// The lease that a get read; 0 means none, or a cached response.
    pub lease_id: u64,
}

/// The value of a key before a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreviousValue {
    /// The value, or `None` if it exceeded the size limit of the response or of the cache.
    pub value: Option<Bytes>,
    /// The revision of that value.
    pub revision: u64,
    /// The create revision of that value.
    pub create_revision: u64,
    /// The log time of that value.
    pub log_time: LogTime,
}

/// The value that a get operation of a Batch read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ReadValue {
    /// The operation is not a get, or the key is absent.
    #[default]
    None,
    /// The value.
    Value(Bytes),
    /// The key exists but its value is omitted, because the response is full or cached, or the
    /// batch was not applied.
    Omitted,
}

/// The failure of an increment, which rejects the whole write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotANumber {
    /// The operation's position.
    pub operation: usize,
    /// Whether the sum is outside the signed 64-bit range; otherwise the value is not a number.
    pub overflow: bool,
}

/// The flags of an encoded [`OperationResult`].
mod flag {
    pub const HELD: u8 = 1;
    pub const FOUND: u8 = 2;
    pub const WRITTEN_HERE: u8 = 4;
    pub const PREVIOUS: u8 = 8;
    pub const PREVIOUS_VALUE: u8 = 16;
    pub const NUMBER: u8 = 32;
    pub const READ: u8 = 64;
    pub const ALL: u8 = 127;
}

impl OperationResult {
    /// Appends the result to the cached response of the entry at `index` and `log_time`.
    ///
    /// | bytes | field |
    /// |---|---|
    /// | 1 | flags: 1 condition held · 2 found · 4 written here · 8 previous · 16 its value · |
    /// | | 32 number · 64 a get |
    /// | | (4: revision and log time are the entry's; 64: of a get that found its key) |
    /// | var, 8 | revision, log time: unless written here |
    /// | var | create revision |
    /// | var, var, 8 | with flag 8: revision, create revision, log time of the previous value |
    /// | var, n | with flag 16: its length and bytes |
    /// | 8 | with flag 32: the number |
    pub(crate) fn encode(
        &self,
        out: &mut Vec<u8>,
        index: u64,
        log_time: LogTime,
        previous_budget: &mut usize,
    ) {
        let written_here = self.revision == index && self.log_time == log_time;
        let previous_value = self.previous.as_ref().and_then(|previous| previous.value.as_ref());
        let previous_value = previous_value.filter(|value| value.len() <= *previous_budget);
        let flags = [
            (self.condition_held, flag::HELD),
            (self.found, flag::FOUND),
            (written_here, flag::WRITTEN_HERE),
            (self.previous.is_some(), flag::PREVIOUS),
            (previous_value.is_some(), flag::PREVIOUS_VALUE),
            (self.number.is_some(), flag::NUMBER),
            (self.read != ReadValue::None, flag::READ),
        ];
        out.push(flags.iter().filter(|(set, _)| *set).fold(0, |flags, (_, flag)| flags | flag));
        if !written_here {
            put_varint(out, self.revision);
            out.extend_from_slice(&self.log_time.0.to_le_bytes());
        }
        put_varint(out, self.create_revision);
        if let Some(previous) = &self.previous {
            put_varint(out, previous.revision);
            put_varint(out, previous.create_revision);
            out.extend_from_slice(&previous.log_time.0.to_le_bytes());
            if let Some(value) = previous_value {
                *previous_budget -= value.len();
                put_bytes(out, value);
            }
        }
        if let Some(number) = self.number {
            out.extend_from_slice(&number.to_le_bytes());
        }
    }

    /// Decodes a result written by [`OperationResult::encode`].
    pub(crate) fn decode(
        reader: &mut RowReader,
        index: u64,
        log_time: LogTime,
    ) -> Result<Self, DecodeError> {
        let flags = reader.u8()?;
        let is = |flag: u8| flags & flag != 0;
        if flags & !flag::ALL != 0 || (is(flag::PREVIOUS_VALUE) && !is(flag::PREVIOUS)) {
            return Err(reader.damaged("an operation has unknown flags"));
        }
        let (revision, written_at) = if is(flag::WRITTEN_HERE) {
            (index, log_time)
        } else {
            (reader.varint()?, LogTime(reader.u64()?))
        };
        let create_revision = reader.varint()?;
        let previous = if is(flag::PREVIOUS) {
            Some(PreviousValue {
                revision: reader.varint()?,
                create_revision: reader.varint()?,
                log_time: LogTime(reader.u64()?),
                value: if is(flag::PREVIOUS_VALUE) { Some(reader.bytes()?) } else { None },
            })
        } else {
            None
        };
        Ok(Self {
            condition_held: is(flag::HELD),
            found: is(flag::FOUND),
            revision,
            create_revision,
            log_time: written_at,
            previous,
            number: if is(flag::NUMBER) { Some(reader.u64()? as i64) } else { None },
            read: if is(flag::READ) { ReadValue::Omitted } else { ReadValue::None },
            expires_at_ms: 0,
            lease_id: 0,
        })
    }
}
