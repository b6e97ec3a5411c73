//! A consistent copy of keyspaces that keep changing.
//!
//! A scan reads each key at some time after the copy's start. If the key changes at any time after
//! that start, a window has its last change. So the rows and windows give the exact state at every
//! cut that is taken after the scan. Reading windows during the scan lets the caller move its hold,
//! so that the history never has to cover the whole copy.

use std::time::Duration;
use std::vec;

use quorate_client::api::{CutKeyspacesResponse, ScanRow, WatchEvent};
use tokio::time::Instant;

use crate::error::Result;
use crate::scan::Scan;
use crate::source::Source;
use crate::window::Window;

const WINDOW_INTERVAL_DEFAULT: Duration = Duration::from_secs(5);

/// A part of a [`BaseCopy`]. Apply the items in order, or all rows before all changes.
#[derive(Debug)]
pub enum Item {
    /// The next keys of the scan, in ascending order.
    Rows {
        /// The index of the keyspace.
        keyspace: usize,
        /// The rows.
        rows: Vec<ScanRow>,
    },
    /// The scan of a keyspace has ended.
    Scanned {
        /// The index of the keyspace.
        keyspace: usize,
    },
    /// Changes of the current window.
    Changes {
        /// The index of the keyspace.
        keyspace: usize,
        /// The changes, in order for each key.
        events: Vec<WatchEvent>,
    },
    /// A window has ended.
    Cut {
        /// All changes up to this cut have been returned.
        cut: CutKeyspacesResponse,
        /// Whether this is the last item, so that the copy is the state at the cut.
        consistent: bool,
    },
}

impl Source {
    /// Copies the keys of the keyspaces with the indices in `scan`, and the changes of all
    /// keyspaces after the cut `after`. `strict` applies to the last cut.
    #[must_use]
    pub fn copy(&self, after: u64, scan: Vec<usize>, strict: bool) -> BaseCopy {
        let mut copy = BaseCopy {
            source: self.clone(),
            after,
            strict,
            interval: WINDOW_INTERVAL_DEFAULT,
            unscanned: scan.into_iter(),
            scan: None,
            scanning_since: None,
            window: None,
            is_done: false,
        };
        copy.scan_next_keyspace();
        copy
    }
}

/// A cursor over scans that alternate with windows.
#[derive(Debug)]
pub struct BaseCopy {
    /// How long to scan between two windows. The default is 5 s.
    pub interval: Duration,
    source: Source,
    /// The end of the last window.
    after: u64,
    strict: bool,
    unscanned: vec::IntoIter<usize>,
    /// The current scan, or `None` after the last one.
    scan: Option<(usize, Scan)>,
    scanning_since: Option<Instant>,
    window: Option<(Window, CutKeyspacesResponse)>,
    is_done: bool,
}

impl BaseCopy {
    /// Returns the next item. This method is not cancel safe.
    ///
    /// # Errors
    /// See [`Source::cut`], [`Scan::next`] and [`Window::next`].
    pub async fn next(&mut self) -> Result<Option<Item>> {
        while !self.is_done {
            if let Some((window, cut)) = &mut self.window {
                if let Some((keyspace, events)) = window.next().await? {
                    return Ok(Some(Item::Changes { keyspace, events }));
                }
                let cut = cut.clone();
                self.after = self.after.max(cut.time);
                (self.window, self.scanning_since) = (None, None);
                self.is_done = self.scan.is_none();
                return Ok(Some(Item::Cut { cut, consistent: self.is_done }));
            }
            if let Some(&mut (keyspace, ref mut scan)) = self.scan.as_mut() {
                if self.scanning_since.is_none_or(|since| since.elapsed() < self.interval) {
                    self.scanning_since.get_or_insert_with(Instant::now);
                    if let Some(rows) = scan.next().await? {
                        return Ok(Some(Item::Rows { keyspace, rows }));
                    }
                    self.scan_next_keyspace();
                    return Ok(Some(Item::Scanned { keyspace }));
                }
                // A row that was read before the cut could undo a change of this window.
                scan.pause();
            }
            let cut = self.source.cut(self.strict && self.scan.is_none()).await?;
            self.window = Some((self.source.window(self.after, cut.time), cut));
        }
        Ok(None)
    }

    fn scan_next_keyspace(&mut self) {
        self.scan = self.unscanned.next().map(|keyspace| (keyspace, self.source.scan(keyspace)));
    }
}
