//! The system tests exchange files with a real etcd.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::FileExt;

use crate::{Change, Reader, Writer};

fn written(keys: u64, bytes: usize) -> (File, Vec<Change>) {
    let change = |it| Change {
        revision: 2 + it / 3,
        is_deletion: false,
        encoded: vec![it as u8; bytes].into(),
    };
    let (changes, leases) = (Vec::from_iter((0..keys).map(change)), [(7, b"lease".to_vec())]);
    let mut writer = Writer::new(99_999, leases.into(), changes.iter().map(|_| Ok(bytes))).unwrap();
    let (mut file, size) = (tempfile::tempfile().unwrap(), writer.size());
    for change in &changes {
        writer.push(change.revision, change.encoded.to_vec());
        file.write_all(&writer.take()).unwrap();
    }
    file.write_all(&writer.finish().unwrap()).unwrap();
    assert_eq!(file.metadata().unwrap().len(), size + 32);
    (file, changes)
}

#[test]
fn trees_of_every_height_are_read_back() {
    for (keys, bytes) in [(0, 0), (1, 100_000), (241, 1_500), (243, 1_500), (29_300, 1_500)] {
        let (file, changes) = written(keys, bytes);
        let reader = Reader::open(file).unwrap();
        assert!(reader.verify(drop).unwrap());
        assert!(reader.changes().unwrap().map(Result::unwrap).eq(changes), "{keys} keys");
        assert!(reader.leases().unwrap().map(Result::unwrap).eq(["lease"]));
        assert_eq!(reader.compact_revision().unwrap(), 99_999);
    }
}

#[test]
fn damage_fails_the_checksum_and_panics_nowhere() {
    let (file, _) = written(5, 1_500);
    let (size, open) = (file.metadata().unwrap().len(), || Reader::open(file.try_clone()?));
    let read_all = |reader: Reader| -> io::Result<()> {
        reader.compact_revision().and_then(|_| reader.users_and_roles())?;
        reader.changes()?.try_for_each(|it| it.map(drop))
    };
    let mut refused = 0;
    for at in (0..size).filter(|at| at % 4_096 < 400) {
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).unwrap();
        file.write_all_at(&[byte[0] ^ 1 << (at % 7)], at).unwrap();
        assert!(open().and_then(|it| it.verify(drop)).is_err());
        if let Err(error) = open().and_then(read_all) {
            assert_eq!(error.kind(), ErrorKind::InvalidData, "byte {at}: {error}");
            refused += 1;
        }
        file.write_all_at(&byte, at).unwrap();
    }
    assert!(refused > 200, "{refused}");
    file.set_len(size - 32).unwrap();
    assert!(!open().unwrap().verify(drop).unwrap());
    file.set_len(size - 33).unwrap();
    assert!(open().err().unwrap().to_string().contains("incomplete"));
}
