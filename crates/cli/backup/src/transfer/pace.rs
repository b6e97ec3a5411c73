//! Sends a batch in pieces that a slow link can carry before the request times out.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_client::api::{ImportRequest, ImportResponse};
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The size of all imports in flight, and also that of all rows that wait for a full batch.
pub(crate) const IMPORT_BYTES_MAX: usize = 4 << 20;

/// The size of a batch, unless it has a single row.
pub(crate) const BATCH_BYTES_MAX: usize = 1 << 20;

/// The size that a row has besides its key and value. It limits a batch to 8,192 rows.
pub(crate) const ROW_OVERHEAD: usize = 128;

/// The first and least size of a piece.
const PIECE_BYTES_MIN: usize = 32 << 10;

/// Pieces grow while they take less, and shrink at twice this. A node waits 10 s for a shard.
const PIECE_TIME: Duration = Duration::from_secs(4);

/// The size of pieces. The bytes in flight scale with it.
#[derive(Debug)]
pub(crate) struct Pace {
    piece_bytes: AtomicUsize,
    in_flight: Semaphore,
}

impl Pace {
    pub fn new() -> Pace {
        Pace { piece_bytes: PIECE_BYTES_MIN.into(), in_flight: Semaphore::new(IMPORT_BYTES_MAX) }
    }

    /// Sends the first rows of a request, which has only one kind, and returns their number.
    pub async fn send<F: Future<Output = quorate_client::Result<ImportResponse>>>(
        &self,
        mut piece: ImportRequest,
        import: impl FnOnce(ImportRequest) -> F,
    ) -> quorate_client::Result<(usize, ImportResponse)> {
        let limit = self.piece_bytes.load(Ordering::Relaxed);
        let (rows, bytes) = prefix(&piece, limit);
        piece.rows.truncate(rows);
        piece.crdt_rows.truncate(rows);
        let permits = (bytes.saturating_mul(BATCH_BYTES_MAX) / limit).min(IMPORT_BYTES_MAX);
        let _permit = self.in_flight.acquire_many(permits as u32).await;
        let started = Instant::now();
        let result = import(piece).await;
        let periods = (started.elapsed().as_secs() / PIECE_TIME.as_secs()) as usize;
        if periods > 1 {
            self.piece_bytes.fetch_min((limit / periods).max(PIECE_BYTES_MIN), Ordering::Relaxed);
        } else if periods == 0 && result.is_ok() {
            let doubled = (2 * bytes.min(limit)).min(BATCH_BYTES_MAX);
            self.piece_bytes.fetch_max(doubled, Ordering::Relaxed);
        }
        result.map(|response| (rows, response))
    }
}

/// Returns the number and size of the first rows that fit in `limit`. The first always does.
fn prefix(request: &ImportRequest, limit: usize) -> (usize, usize) {
    let plain = request.rows.iter().map(|it| it.key.len() + it.value.len());
    let crdt = request.crdt_rows.iter().map(|it| it.key.len() + it.member.len() + it.value.len());
    let (mut rows, mut bytes) = (0, 0);
    for size in plain.chain(crdt) {
        if rows > 0 && bytes + size + ROW_OVERHEAD > limit {
            break;
        }
        (rows, bytes) = (rows + 1, bytes + size + ROW_OVERHEAD);
    }
    (rows, bytes)
}

#[cfg(test)]
mod tests {
    use quorate_client::api::ImportRow;

    use super::*;

    /// Returns the size in KiB of the last of ten pieces over a link of this speed.
    async fn settled(pace: &Pace, kib_per_second: u32) -> usize {
        let row = ImportRow { value: vec![0; 1_024 - ROW_OVERHEAD].into(), ..Default::default() };
        let batch = ImportRequest { rows: vec![row; 1_024], ..Default::default() };
        let import = async |piece: ImportRequest| {
            let time = Duration::from_secs(piece.rows.len() as u64) / kib_per_second;
            tokio::time::sleep(time).await;
            Ok(ImportResponse::default())
        };
        let mut rows = 0;
        for _ in 0..10 {
            rows = pace.send(batch.clone(), import).await.unwrap().0;
        }
        rows
    }

    #[tokio::test(start_paused = true)]
    async fn pieces_follow_the_speed_of_the_link() {
        let pace = Pace::new();
        assert_eq!(settled(&pace, 16).await, 64);
        assert_eq!(settled(&pace, 10_000).await, 1_024);
        assert_eq!(settled(&pace, 32).await, 128);
    }
}
