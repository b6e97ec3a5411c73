//! The clean shutdown of the log, after which damage to any one of its records costs nothing.

use super::{MOVED_RECORD_BYTES, RecordLog};
use crate::error::Result;
use crate::log_mark::ClosingRecord;
use crate::space::DiskLevel;

impl RecordLog {
    /// Closes the log. Appends a closing record, which repeats the live sections if they are few,
    /// and records the end of the log in `MARK`.
    ///
    /// # Errors
    /// The record or `MARK` cannot be written.
    pub fn close(mut self) -> Result<()> {
        let marked = match self.write_closing_record()? {
            Some(closing) => self.log_mark.set_closed(closing),
            None => self.log_mark.set(self.liveness.next() - 1),
        };
        marked.map_err(|error| self.database.fail(error))
    }

    /// Returns `None` if the log is empty, or if a spare copy would put the shutdown at risk.
    fn write_closing_record(&mut self) -> Result<Option<ClosingRecord>> {
        self.database.refresh_space_or_warn();
        if self.last_sequence() == 0 || self.database.disk().level() == DiskLevel::Critical {
            return Ok(None);
        }
        self.liveness.advance_head();
        let are_few = self.liveness.live_bytes() <= MOVED_RECORD_BYTES;
        let bytes = if are_few { MOVED_RECORD_BYTES } else { 0 };
        let needed_from = match self.collect_oldest(bytes, &mut Vec::new()) {
            Ok(sequence) => sequence,
            Err(error) => {
                tracing::warn!(%error, "log: closed without a copy of its live part");
                return Ok(None);
            }
        };
        let sequence = self.liveness.next();
        self.store.start_file(sequence)?;
        self.write_record_with(self.durable_head)?;
        Ok(Some(ClosingRecord { sequence, crc: self.last_crc, needed_from }))
    }
}
