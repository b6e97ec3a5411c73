//! Finds value rows. They never change, and their owners know their hashes, so any replica at any
//! index can supply one, and so can the entry that wrote it.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_raft::Entry;
use quorate_state_machine::salvage::values_of;
use quorate_storage::{Result, RowKey, ShardReader, row_hash};

/// All sources of a shard's values.
#[derive(Default)]
pub(super) struct Values {
    /// Those that the replay of entries has written.
    pub replayed: BTreeMap<RowKey, Bytes>,
    pub checkpoints: Vec<ShardReader>,
    /// The consecutive entries of each replica.
    pub logs: Vec<Vec<Entry>>,
}

impl Values {
    /// Returns a value row that has `hash`. Without a hash, only stored rows are considered.
    pub fn find(&self, key: &RowKey, hash: Option<u128>) -> Result<Option<Bytes>> {
        let fits = |value: &Bytes| hash.is_none_or(|hash| row_hash(key, value) == hash);
        if let Some(value) = self.replayed.get(key).filter(|value| fits(value)) {
            return Ok(Some(value.clone()));
        }
        for checkpoint in &self.checkpoints {
            match checkpoint.pin_internal().get_once(key) {
                Ok(Some(value)) if fits(&value) => return Ok(Some(value)),
                Err(error) if !error.is_damage() => return Err(error),
                _ => {}
            }
        }
        let index = key.key().first_chunk::<8>().filter(|_| hash.is_some()).copied();
        let entries = self.logs.iter().filter_map(|log| {
            let offset = u64::from_be_bytes(index?).checked_sub(log.first()?.index.0)?;
            log.get(usize::try_from(offset).ok()?)
        });
        Ok(entries.flat_map(values_of).find(fits))
    }
}
