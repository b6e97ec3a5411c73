//! The fuzz target for the input of `kvctl load`.

use super::records::RecordFormat::{Csv, Jsonl, Tsv};
use super::records::{Layout, RecordReader, write_pair};

/// A byte for the layout, and a file. Each record of it is the same after a dump and another load.
pub fn load_file(data: &[u8]) {
    let Some((first, file)) = data.split_first() else { return };
    let format = [Tsv, Csv, Jsonl][usize::from(first % 3)];
    let pairs = Layout::pairs(format);
    let key_field = (*first >= 0x80).then_some(2);
    for record in RecordReader::new(file, Layout { key_field, ..pairs.clone() }).flatten() {
        let mut dump = Vec::new();
        write_pair(&mut dump, format, &record.key, &record.value).expect("memory takes it");
        let again = RecordReader::new(&dump[..], pairs.clone()).map(|it| it.expect("a record"));
        let again: Vec<_> = again.map(|it| (it.key, it.value)).collect();
        assert_eq!(again, [(record.key, record.value)]);
    }
}
