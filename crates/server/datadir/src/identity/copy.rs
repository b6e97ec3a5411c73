//! `IDENTITY.copy`, which stands in for a damaged `IDENTITY`.
//!
//! The copy is written first, so it is current unless a release that does not know it has run
//! since. Every release rewrites `README` at its start, which shows whether that has happened.

use std::fs;
use std::path::Path;

use super::record::IdentityRecord;
use super::{README_FILE, README_TEXT};

pub(super) const COPY_FILE: &str = "IDENTITY.copy";

/// Added to the boot counter of a copy that may be outdated, because peers reject a counter that
/// they have seen before.
const UNKNOWN_BOOTS: u64 = 1_000_000;

/// Returns whether this release has made the last start in `dir`.
pub(super) fn was_started_by_this_release(dir: &Path) -> bool {
    fs::read(dir.join(README_FILE)).is_ok_and(|text| text == README_TEXT.as_bytes())
}

/// Returns the record to use in place of `damaged`, the readable bytes of `IDENTITY`.
pub(super) fn stand_in(dir: &Path, copy: IdentityRecord, damaged: &[u8]) -> Option<IdentityRecord> {
    if was_started_by_this_release(dir) {
        return Some(copy);
    }
    // In a member's record only the counter changes, unless the node begins anew.
    let is_final = copy.formed.is_some() && copy.storage_created;
    let is_same = String::from_utf8_lossy(damaged).contains(&copy.incarnation.to_string());
    let boot_counter = copy.boot_counter + UNKNOWN_BOOTS;
    (is_final && is_same).then_some(IdentityRecord { boot_counter, ..copy })
}

/// Returns whether `bytes` are those of `copy` apart from the first line. A newer release would
/// also have changed the checksum, so the format number is damaged.
pub(super) fn differs_only_in_format(copy: &IdentityRecord, bytes: &[u8]) -> bool {
    copy.to_text().split_once('\n').is_some_and(|(_, rest)| bytes.ends_with(rest.as_bytes()))
}
