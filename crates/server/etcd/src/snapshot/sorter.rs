//! A merge sort of keys by their modify revision, in a file without a name.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufWriter, Seek, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use quorate_proto::etcdserverpb::KeyValue;

/// The memory of the keys that are sorted together.
pub(super) const RUN_BYTES: usize = 1 << 20;
/// The revision, the length and the checksum that precede each key in the file.
const HEAD_BYTES: usize = 8 + 4 + 4;

pub(super) struct Sorter {
    file: File,
    runs: Vec<Range<u64>>,
    unsorted: Vec<KeyValue>,
    unsorted_bytes: usize,
}

impl Sorter {
    pub fn new(directory: &Path) -> io::Result<Self> {
        let file = tempfile::tempfile_in(directory)?;
        Ok(Self { file, runs: Vec::new(), unsorted: Vec::new(), unsorted_bytes: 0 })
    }

    pub fn extend(&mut self, kvs: Vec<KeyValue>) -> io::Result<()> {
        for kv in kvs {
            self.unsorted_bytes += size_of::<KeyValue>() + kv.encoded_len();
            self.unsorted.push(kv);
        }
        if self.unsorted_bytes >= RUN_BYTES { self.write_run() } else { Ok(()) }
    }

    /// Returns the length of the file.
    pub fn file_bytes(&self) -> u64 {
        self.runs.last().map_or(0, |run| run.end)
    }

    fn write_run(&mut self) -> io::Result<()> {
        self.unsorted.sort_by_key(|kv| kv.mod_revision);
        let (start, mut file) = (self.file.stream_position()?, BufWriter::new(&self.file));
        for kv in self.unsorted.drain(..) {
            let (encoded, mut head) = (kv.encode_to_vec(), Vec::with_capacity(HEAD_BYTES));
            head.put_i64(kv.mod_revision);
            head.put_u32(encoded.len() as u32);
            head.put_u32(crc32c::crc32c(&encoded));
            file.write_all(&head).and_then(|()| file.write_all(&encoded))?;
        }
        file.flush()?;
        self.runs.push(start..file.stream_position()?);
        self.unsorted_bytes = 0;
        Ok(())
    }

    /// Returns all keys. Those of one revision keep their order.
    pub fn sorted(&mut self) -> io::Result<Sorted> {
        self.write_run()?;
        let mut sorted = Sorted { file: self.file.try_clone()?, heads: BinaryHeap::new() };
        self.runs.iter().try_for_each(|run| sorted.read(run.clone(), 0).map(drop))?;
        Ok(sorted)
    }
}

/// The next key of a run.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Head {
    revision: i64,
    offset: u64,
    length: u32,
    checksum: u32,
    run_end: u64,
}

/// The merge. It leaves buffering to the page cache, so a run takes only the memory of its head.
pub(super) struct Sorted {
    file: File,
    heads: BinaryHeap<Reverse<Head>>,
}

impl Sorted {
    /// Returns the first `length` bytes of the `rest` of a run, and queues the head after them.
    fn read(&mut self, rest: Range<u64>, length: usize) -> io::Result<Bytes> {
        let has_more = rest.start + (length as u64) < rest.end;
        let mut bytes = vec![0; length + if has_more { HEAD_BYTES } else { 0 }];
        self.file.read_exact_at(&mut bytes, rest.start)?;
        if has_more {
            let (mut head, offset) = (&bytes[length..], rest.start + bytes.len() as u64);
            let (revision, length, checksum) = (head.get_i64(), head.get_u32(), head.get_u32());
            self.heads.push(Reverse(Head {
                revision,
                offset,
                length,
                checksum,
                run_end: rest.end,
            }));
        }
        Ok(Bytes::from(bytes).slice(..length))
    }
}

impl Iterator for Sorted {
    type Item = io::Result<KeyValue>;

    fn next(&mut self) -> Option<Self::Item> {
        let Reverse(Head { revision, offset, length, checksum, run_end }) = self.heads.pop()?;
        Some(self.read(offset..run_end, length as usize).and_then(|bytes| {
            let is_intact = crc32c::crc32c(&bytes) == checksum;
            let kv =
                KeyValue::decode(bytes).ok().filter(|kv| is_intact && kv.mod_revision == revision);
            kv.ok_or_else(|| io::Error::other("its temporary file is damaged"))
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_merge_into_a_stable_order_and_damage_is_found() {
        let kv = |number: i64| KeyValue {
            mod_revision: number * 7_919 % 1_000,
            version: number,
            value: vec![1; 400].into(),
            ..KeyValue::default()
        };
        let mut all: Vec<KeyValue> = (0..10_000).map(kv).collect();
        let mut sorter = Sorter::new(&std::env::temp_dir()).unwrap();
        all.chunks(100).for_each(|kvs| sorter.extend(kvs.to_vec()).unwrap());
        assert!(sorter.runs.len() > 3);
        all.sort_by_key(|kv| kv.mod_revision);
        assert!(sorter.sorted().unwrap().map(Result::unwrap).eq(all));
        sorter.file.write_all_at(&[0], 100).unwrap();
        assert!(sorter.sorted().unwrap().any(|kv| kv.is_err()));
    }
}
