//! A consistent copy of keyspaces that keep changing.
//!
//! A scan reads each key at some time after the copy's start. If the key changes at any time after
//! that start, a window has its last change. So the rows and windows give the exact state at every
//! cut that is taken after the scan. Windows are read during the scan, so that the change history
//! never has to cover the whole copy.

use std::time::Duration;
use std::vec;

use quorate_client::api::{ScanRow, WatchEvent};
use tokio::time::Instant;

use crate::transfer::error::Result;
use crate::transfer::scan::Scan;
use crate::transfer::source::Source;
use crate::transfer::window::Window;

const WINDOW_INTERVAL_DEFAULT: Duration = Duration::from_secs(5);

/// A part of a [`BaseCopy`]. Apply all rows before all changes: a prefetched row can be older than
/// a change that was returned before it.
#[derive(Debug)]
pub enum Item {
    /// The next keys of the scan, in ascending order.
    Rows {
        /// The index of the keyspace.
        keyspace: usize,
        /// The rows.
        rows: Vec<ScanRow>,
    },
    /// Changes of the current window.
    Changes {
        /// The index of the keyspace.
        keyspace: usize,
        /// The changes, in order for each key.
        events: Vec<WatchEvent>,
    },
}

impl Source {
    /// Copies the keys of the keyspaces with the indices in `scan`, and the changes of all
    /// keyspaces after the cut `after`.
    #[must_use]
    pub fn copy(&self, after: u64, scan: Vec<usize>) -> BaseCopy {
        let mut copy = BaseCopy {
            source: self.clone(),
            after,
            interval: WINDOW_INTERVAL_DEFAULT,
            unscanned: scan.into_iter(),
            scan: None,
            scanning_since: None,
            window: None,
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
    /// The end of the latest window.
    after: u64,
    unscanned: vec::IntoIter<usize>,
    /// The current scan, or `None` after the last one.
    scan: Option<(usize, Scan)>,
    scanning_since: Option<Instant>,
    window: Option<Window>,
}

impl BaseCopy {
    /// Returns the next item. This method is not cancel safe.
    ///
    /// # Errors
    /// See [`Source::cut`], [`Scan::next`] and [`Window::next`].
    pub async fn next(&mut self) -> Result<Option<Item>> {
        loop {
            if let Some(window) = &mut self.window {
                if let Some((keyspace, events)) = window.next().await? {
                    return Ok(Some(Item::Changes { keyspace, events }));
                }
                if self.scan.is_none() {
                    return Ok(None);
                }
                (self.window, self.scanning_since) = (None, None);
            }
            while let Some((keyspace, scan)) = &mut self.scan
                && self.scanning_since.is_none_or(|since| since.elapsed() < self.interval)
            {
                self.scanning_since.get_or_insert_with(Instant::now);
                if let Some(rows) = scan.next().await? {
                    return Ok(Some(Item::Rows { keyspace: *keyspace, rows }));
                }
                self.scan_next_keyspace();
            }
            let until = self.source.cut(false).await?.time.max(self.after);
            self.window = Some(self.source.window(self.after, until));
            self.after = until;
        }
    }

    /// Returns the cut whose state the copy has, once [`BaseCopy::next`] has returned `None`.
    #[must_use]
    pub fn time(&self) -> u64 {
        self.after
    }

    fn scan_next_keyspace(&mut self) {
        self.scan = self.unscanned.next().map(|keyspace| (keyspace, self.source.scan(keyspace)));
    }
}
