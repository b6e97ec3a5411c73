//! The records that `dump` writes and `load` reads for a CRDT keyspace.
//!
//! A key has one record for each number, member, sibling or field. That of a field has the value
//! `FIELD=VALUE`, in which only the field is escaped.

use bytes::Bytes;
use quorate_client::crdt::Update;

use super::keyspace::CrdtKeyspace;
use crate::cli::crdt::UpdateArgs;
use crate::encoding::{escape, unescape};
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::crdt::items;
use crate::wire::{CrdtType, CrdtValue, Receipt};

/// Returns the values of a key's records.
pub fn record_values(value: &CrdtValue) -> impl Iterator<Item = Bytes> {
    let number = value.counter.iter().map(|counter| counter.decimal.clone().into());
    number.chain(items(value).map(|(entry, value)| match value {
        None => entry.member.clone(),
        Some(value) if entry.member.is_empty() => value.clone(),
        Some(value) => join_field(&entry.member, value),
    }))
}

fn join_field(field: &[u8], value: &[u8]) -> Bytes {
    [escape(field).replace('=', "\\x3d").as_bytes(), b"=", value].concat().into()
}

fn split_field(record: &Bytes) -> Result<(Bytes, Bytes)> {
    let at = record.iter().position(|byte| *byte == b'=').filter(|at| *at > 0);
    let at = at.ok_or_else(|| Failure::usage("a map's record must have the value FIELD=VALUE"))?;
    let field =
        unescape(&record[..at]).map_err(|why| Failure::usage(format!("the field {why}")))?;
    Ok((field.into(), record.slice(at + 1..)))
}

/// Stores records so that loading them again changes nothing.
pub struct CrdtImporter {
    pub keyspace: CrdtKeyspace,
    pub args: UpdateArgs,
    /// Whether numbers are added to their counters, also when the load is repeated.
    pub adds: bool,
}

impl CrdtImporter {
    /// Returns the receipt of the update, or `None` if the key already has the record.
    pub async fn store(&self, key: &Bytes, record: Bytes) -> Result<Option<Receipt>> {
        let update = match self.keyspace.kind.is_counter() {
            true => self.counter_update(key, &record).await?,
            false => self.entry_update(key, record).await?,
        };
        let Some(update) = update else { return Ok(None) };
        Ok(Some(update.await?.receipt.unwrap_or_default()))
    }

    async fn entry_update(&self, key: &Bytes, record: Bytes) -> Result<Option<Update>> {
        let (member, value) = match self.keyspace.kind {
            CrdtType::Map => split_field(&record).map(|(field, value)| (field, Some(value)))?,
            kind if !kind.has_members() => (Bytes::new(), Some(record)),
            _ if record.is_empty() => return Err(Failure::usage("the member is empty")),
            _ => (record, None),
        };
        let stored = self.keyspace.handle.get(key.clone()).member(member.clone()).await?;
        if stored.value.iter().flat_map(items).any(|(_, stored)| stored == value.as_ref()) {
            return Ok(None);
        }
        let update = self.keyspace.update(key, self.args);
        Ok(Some(match value {
            Some(value) => update.put_field(member, value),
            None => update.add(member),
        }))
    }

    async fn counter_update(&self, key: &Bytes, record: &[u8]) -> Result<Option<Update>> {
        let number = String::from_utf8_lossy(record).trim().parse::<i64>();
        let number = number.map_err(|_| Failure::usage("the value is not a 64-bit integer"))?;
        let current = match self.adds {
            true => 0,
            // Any weaker read could miss an earlier load at another replica.
            false => self.keyspace.handle.get(key.clone()).exact().count().await?,
        };
        match current {
            // Adding 0 creates a counter that was dumped with that value.
            0 => Ok(Some(self.keyspace.update(key, self.args).increment(number))),
            _ if current == i128::from(number) => Ok(None),
            _ => Err(Failure::new(
                Exit::Refused,
                format!("the counter is already {current}; delete it first, or pass --add"),
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_field_and_value_survive_a_dump_and_a_load() {
        let bytes = Bytes::from_iter((0..=255).chain(*br"\=\x3d"));
        assert_eq!(split_field(&join_field(&bytes, &bytes)).unwrap(), (bytes.clone(), bytes));
        assert_eq!(join_field(b"name", b"a=b"), "name=a=b");
        for malformed in ["name", "=value", r"\q=value"] {
            assert_eq!(split_field(&malformed.into()).unwrap_err().exit, Exit::Usage);
        }
    }
}
