//! Makes data durable that an earlier process may have left only in the page cache.
//!
//! After a failed sync, Linux marks the unwritten pages as clean. The next process reads them as if
//! they were on the disk, and its own sync succeeds without writing them. The failure is reported
//! at most once, so nothing shows that this has happened.

use std::fs::File;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use quorate_util::platform::drop_cached_pages;

use super::SyncMonitor;
use crate::error::{Result, StorageError};

/// The range that covers any file.
pub(crate) const WHOLE_FILE: Range<u64> = 0..u64::MAX;

const PAGE_BYTES: usize = 4096;

/// Writes these parts of a file again with the bytes that they read as, and syncs them. Nothing
/// else may write to the file meanwhile.
pub(crate) fn write_again(
    syncs: &SyncMonitor,
    path: &Path,
    file: &File,
    parts: impl IntoIterator<Item = Range<u64>>,
) -> Result<()> {
    let failed = |action| move |error: std::io::Error| StorageError::io(action, path, error);
    // Only clean pages can be dropped. An error concerns earlier writes, which are repeated below.
    let _ = syncs.watched("fdatasync", path, || file.sync_data());
    let file_len = file.metadata().map_err(failed("inspect"))?.len();
    for part in parts {
        let Some(len) = NonZeroU64::new(part.end.min(file_len).saturating_sub(part.start)) else {
            continue;
        };
        let mut bytes = vec![0; len.get() as usize];
        file.read_exact_at(&mut bytes, part.start).map_err(failed("read"))?;
        // On ext4, a page whose write has failed may count its block as initialized although the
        // file does not. Whatever is written through that page later reads as zeros.
        drop_cached_pages(file, part.start, len);
        file.write_all_at(without_trailing_zeros(&bytes), part.start)
            .map_err(failed("write to"))?;
    }
    syncs.data(path, file).map_err(|error| StorageError::SyncFailed {
        stage: "fdatasync",
        path: path.to_owned(),
        message: error.to_string(),
    })
}

/// Cuts off the pages that were only preallocated.
fn without_trailing_zeros(bytes: &[u8]) -> &[u8] {
    let zeros = [0; PAGE_BYTES];
    let last = bytes.chunks(PAGE_BYTES).rposition(|page| page != &zeros[..page.len()]);
    &bytes[..last.map_or(0, |last| bytes.len().min((last + 1) * PAGE_BYTES))]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_pages_of_zeros_at_the_end_are_left_out() {
        let mut bytes = vec![0; 3 * PAGE_BYTES + 10];
        assert!(without_trailing_zeros(&bytes).is_empty());
        bytes[PAGE_BYTES] = 1;
        assert_eq!(without_trailing_zeros(&bytes).len(), 2 * PAGE_BYTES);
        bytes[3 * PAGE_BYTES] = 1;
        assert_eq!(without_trailing_zeros(&bytes), bytes);
    }
}
