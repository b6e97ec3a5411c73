//! Reads a backlog of changes in slices of bounded size.
//!
//! Every time before a cut is a cut too, so a slice can end anywhere. The bound limits the mirror's
//! memory, and the history that the standby needs to return to its checkpoint.

use quorate_client::api::WatchEvent;

use crate::mirror::copy::row_bytes;
use crate::transfer::{Result, Source};

/// All changes of some keyspaces up to a time.
pub(crate) struct Slice {
    /// The changes of each keyspace. Those of one key are in order.
    pub events: Vec<Vec<WatchEvent>>,
    pub end: u64,
}

/// Remembers how much time fits in a slice.
#[derive(Default)]
pub(crate) struct Slicer {
    /// `None` without a backlog.
    span: Option<u64>,
}

impl Slicer {
    /// Reads the first slice between two times. Only the changes of a single commit time can exceed
    /// `bytes_max`.
    pub async fn read(
        &mut self,
        source: &Source,
        after: u64,
        until: u64,
        bytes_max: usize,
    ) -> Result<Slice> {
        let until = until.max(after);
        let mut end = self.span.map_or(until, |span| after.saturating_add(span).min(until));
        'attempt: loop {
            let mut events = vec![Vec::new(); source.keyspaces.len()];
            let (mut window, mut times, mut bytes) = (source.window(after, end), Vec::new(), 0);
            while let Some((keyspace, batch)) = window.next().await? {
                for row in batch.iter().filter_map(|event| event.row.as_ref()) {
                    bytes += row_bytes(row);
                    times.push(row.log_time);
                }
                events[keyspace].extend(batch);
                if bytes > bytes_max
                    && let Some(earlier) = earlier_end(&times, end)
                {
                    end = earlier;
                    continue 'attempt;
                }
            }
            let growth = if bytes < bytes_max / 3 { 2 } else { 1 };
            self.span = (end < until).then(|| (end - after).max(1).saturating_mul(growth));
            return Ok(Slice { events, end });
        }
    }
}

/// Returns the median of the times before `end`.
fn earlier_end(times: &[u64], end: u64) -> Option<u64> {
    let mut earlier = Vec::from_iter(times.iter().copied().filter(|time| *time < end));
    let middle = earlier.len().checked_sub(1)? / 2;
    Some(*earlier.select_nth_unstable(middle).1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slice_shrinks_to_one_commit_time_and_no_further() {
        assert_eq!(earlier_end(&[9, 1, 7, 3, 5], 100), Some(5));
        assert_eq!(earlier_end(&[5, 5, 5, 1], 5), Some(1));
        assert_eq!(earlier_end(&[5, 5, 5], 6), Some(5));
        assert_eq!(earlier_end(&[5, 5, 5], 5), None);
    }
}
