//! sled's files `conf` and `snap.*`. It creates both again if they are missing.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use super::page::{Fragment, PageTable};
use crate::database::call::is_disk_error;
use crate::database::segments::Fields;
use crate::error::{Result, StorageError};

const CONF: &str = "conf";

/// sled's page table as of its last start. It replays only the segments from there on.
#[derive(Default)]
pub(super) struct Snapshot {
    pub(super) position: u64,
    pub(super) pages: PageTable,
}

pub(super) struct SideFiles {
    /// Empty if it is missing or damaged.
    pub(super) snapshot: Snapshot,
    /// The names of the files that sled must not read.
    pub(super) damaged: Vec<String>,
}

impl SideFiles {
    pub(super) fn read(dir: &Path) -> Result<Self> {
        let mut damaged = snapshot_names(dir)?;
        let newest = damaged.last().map(|name| read(&dir.join(name))).transpose()?.flatten();
        let snapshot = newest.and_then(|bytes| Snapshot::parse(&bytes));
        if snapshot.is_some() {
            damaged.clear();
        }
        // A crash during the first start may leave it empty.
        if read(&dir.join(CONF))?.is_none_or(|it| !it.is_empty() && verified(&it, 0).is_none()) {
            damaged.push(CONF.to_owned());
        }
        Ok(Self { snapshot: snapshot.unwrap_or_default(), damaged })
    }
}

/// Returns the names of the snapshots, oldest first.
pub(super) fn snapshot_names(dir: &Path) -> Result<Vec<String>> {
    let list = || fs::read_dir(dir)?.map(|it| Ok(it?.file_name())).collect::<io::Result<Vec<_>>>();
    let names = list().map_err(|error| StorageError::io("list", dir, error))?;
    let names = names.into_iter().filter_map(|name| name.into_string().ok());
    let mut names: Vec<_> = names.filter(|name| name.starts_with("snap.")).collect();
    names.sort_unstable();
    Ok(names)
}

/// Returns a file's content, which is empty if it is missing, or `None` if the disk fails.
fn read(path: &Path) -> Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Some(Vec::new())),
        Err(error) if is_disk_error(&error) => Ok(None),
        Err(error) => Err(StorageError::io("read", path, error)),
    }
}

/// Returns the content of a file that ends with `unchecked` other bytes and a checksum.
fn verified(bytes: &[u8], unchecked: usize) -> Option<&[u8]> {
    let (rest, checksum) = bytes.split_last_chunk()?;
    let content = &rest[..rest.len().checked_sub(unchecked)?];
    (crc32fast::hash(content) == u32::from_le_bytes(*checksum)).then_some(content)
}

impl Snapshot {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let mut fields = Fields(verified(bytes, size_of::<u64>())?);
        let position = u64::from_le_bytes(fields.array()?).saturating_sub(1);
        let _active_segment = fields.number()?;
        let (mut pages, mut page) = (PageTable::new(), 0);
        while let Some(count) = fields.byte() {
            if count == 0 {
                // The page is free.
                place(&mut fields)?;
            } else {
                let fragments = (0..count).map(|_| {
                    let (position, offset) = place(&mut fields)?;
                    let len = u32::try_from(fields.number()?).ok()?;
                    Some(Fragment { position, offset, len })
                });
                pages.insert(page, fragments.collect::<Option<_>>()?);
            }
            page += 1;
        }
        Some(Self { position, pages })
    }
}

/// Reads the position and the offset of a message that is not in a blob file.
fn place(fields: &mut Fields<'_>) -> Option<(u64, u64)> {
    let position = u64::from_le_bytes(fields.array()?);
    fields.byte().filter(|is_blob| *is_blob == 0)?;
    Some((position, fields.number()?))
}
