//! Wrappers around sled calls that catch panics and classify errors.

use std::cell::Cell;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

use rustix::io::Errno;

use crate::error::{Result, StorageError};

/// The retry limit after an unreadable page. Exceeds the pages that one call can rewrite.
const RETRIES: usize = 16;

thread_local! {
    /// The nesting depth of [`caught`] on this thread.
    static CAUGHT: Cell<usize> = const { Cell::new(0) };
}

/// Returns whether this thread is in a sled call whose panic becomes an error. A panic hook must
/// not exit the process in that case.
#[must_use]
pub fn panic_is_caught() -> bool {
    CAUGHT.get() > 0
}

/// Describes an error of sled, whose own message for corruption contains `Debug` output.
pub(super) fn describe(error: &sled::Error) -> String {
    use sled::DiskPtr::{Blob, Inline};
    match error {
        sled::Error::Corruption { at: Some(Inline(offset) | Blob(offset, _)), .. } => {
            format!("corrupted data at offset {offset}")
        }
        sled::Error::Corruption { .. } => "corrupted data".to_owned(),
        error => error.to_string(),
    }
}

/// Runs `f` and converts a panic to its message. State that `f` changes may then be inconsistent.
pub(super) fn caught<T>(f: impl FnOnce() -> T) -> Result<T, String> {
    CAUGHT.set(CAUGHT.get() + 1);
    let result = catch_unwind(AssertUnwindSafe(f));
    CAUGHT.set(CAUGHT.get() - 1);
    result.map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message").to_owned()
    })
}

/// Retries an idempotent call that fails on an unreadable page.
///
/// Whenever sled has rewritten a page, in a write or a read, it relocates one page of any tree and
/// returns a failure of that to the caller. It does not try that relocation again, so only an error
/// that persists is damage of the caller's tree.
pub(super) fn retrying<T>(mut f: impl FnMut() -> sled::Result<T>) -> sled::Result<T> {
    for _ in 0..RETRIES {
        match f() {
            Err(error) if is_bad_page(&error) => {}
            result => return result,
        }
    }
    f()
}

/// Returns whether sled could not read a page, as opposed to failing a write or a sync.
///
/// sled writes on its own threads, stores the first failure, and gives every later caller a copy.
/// The copy has the error's text but not its number, so an `EIO` with a number is that of a read.
/// Only a failed truncation is returned itself, once: the retry then gets the copy.
pub(super) fn is_bad_page(error: &sled::Error) -> bool {
    match error {
        sled::Error::Corruption { .. } => true,
        // The file ends before a page that was in it, or the disk cannot deliver the page.
        sled::Error::Io(error) => {
            error.kind() == io::ErrorKind::UnexpectedEof || is_disk_error(error)
        }
        _ => false,
    }
}

/// Returns whether an error is `EIO`.
pub(super) fn is_disk_error(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::IO)
}

/// Runs a read, which changes nothing in the database even if it panics.
pub(super) fn read<T>(
    action: &'static str,
    tree: &[u8],
    f: impl FnMut() -> sled::Result<T>,
) -> Result<T> {
    match caught(|| retrying(f)) {
        Ok(result) => result.map_err(|error| failure(action, tree, error)),
        Err(message) => Err(damaged(action, tree, &format!("it panicked: {message}"))),
    }
}

/// Converts a sled error, without poisoning the database.
pub(super) fn failure(action: &'static str, tree: &[u8], error: sled::Error) -> StorageError {
    match error {
        sled::Error::CollectionNotFound(_) => {
            StorageError::Invalid { what: format!("cannot {action} a tree that was dropped") }
        }
        error if is_bad_page(&error) => damaged(action, tree, &describe(&error)),
        error => StorageError::Database { action, message: error.to_string() },
    }
}

fn damaged(action: &'static str, tree: &[u8], message: &str) -> StorageError {
    let tree = tree.escape_ascii();
    StorageError::damaged(format!(
        "the storage database cannot {action} tree {tree} in sled/db: {message}"
    ))
}
