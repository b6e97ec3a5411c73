//! Makes damaged node records readable again, for an offline recovery.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;

use super::{FORMAT, NodeRecords, Pointer, TREE, pointer_key};
use crate::codec;
use crate::database::Database;
use crate::error::Result;

impl NodeRecords {
    /// Points each damaged record to its newest readable generation, or removes it if it has none.
    /// Returns their names, each with whether the record is lost.
    ///
    /// # Errors
    /// A database error, or an unreadable page.
    pub fn mend(database: &Database) -> Result<Vec<(String, bool)>> {
        let tree = database.tree(TREE)?;
        let records = Self { database: database.clone(), tree, writing: Mutex::new(()) };
        let mut mended = Vec::new();
        for (name, generations) in records.generations()? {
            match records.get(&name) {
                Err(error) if error.is_damage() => {}
                // Without a loss, only an unfinished first write has no pointer.
                Ok(None) if database.loss().is_some() => {}
                read => {
                    read?;
                    continue;
                }
            }
            let mut is_lost = true;
            for generation in generations.into_iter().rev() {
                let pointer = codec::encode(FORMAT, &Pointer { generation })?;
                records.tree.insert(&pointer_key(&name), &pointer)?;
                is_lost = records.get(&name).is_err();
                if !is_lost {
                    break;
                }
            }
            if is_lost {
                records.tree.remove(&pointer_key(&name))?;
            }
            database.sync()?;
            mended.push((name, is_lost));
        }
        Ok(mended)
    }

    /// Returns the name of each record that has a pointer or a piece, with its stored generations.
    fn generations(&self) -> Result<BTreeMap<String, BTreeSet<u64>>> {
        let mut all: BTreeMap<String, BTreeSet<u64>> = BTreeMap::new();
        for item in self.tree.range::<&[u8]>(..) {
            let key = item?.0;
            let mut parts = key.get(1..).unwrap_or_default().splitn(2, |byte| *byte == 0);
            let name = String::from_utf8_lossy(parts.next().unwrap_or_default()).into_owned();
            let generation = parts.next().and_then(|rest| rest.first_chunk::<8>().copied());
            all.entry(name).or_default().extend(generation.map(u64::from_be_bytes));
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{generation_key, piece_key};
    use super::*;
    use crate::DatabaseOptions;

    #[test]
    fn a_bad_pointer_costs_nothing_and_a_bad_piece_only_its_record() {
        let dir = tempfile::tempdir().unwrap();
        let database = Database::open(dir.path(), DatabaseOptions::default()).unwrap();
        let records = NodeRecords::open(&database).unwrap();
        for name in ["a", "b", "c", "a"] {
            records.put(name, name.as_bytes()).unwrap();
        }
        records.tree.insert(&pointer_key("a"), b"rot").unwrap();
        records.tree.insert(&piece_key(&generation_key("b", 1), 0), b"rot").unwrap();
        let mended = NodeRecords::mend(&database).unwrap();
        assert_eq!(mended, [("a".to_owned(), false), ("b".to_owned(), true)]);
        let records = NodeRecords::open(&database).unwrap();
        let read = ["a", "b", "c"].map(|name| records.get(name).unwrap());
        assert_eq!(read, [Some(b"a".to_vec()), None, Some(b"c".to_vec())]);
    }
}
