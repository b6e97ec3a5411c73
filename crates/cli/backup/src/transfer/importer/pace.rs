//! Sends a batch in pieces that a slow link can carry before the request times out.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_client::Client;
use quorate_client::api::{ImportRequest, ImportResponse};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::{BATCH_BYTES_MAX, ROW_OVERHEAD};
use crate::transfer::cluster::IMPORT_BYTES_MAX;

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
    pub async fn send(
        &self,
        client: &Client,
        mut piece: ImportRequest,
    ) -> quorate_client::Result<(usize, ImportResponse)> {
        let limit = self.piece_bytes.load(Ordering::Relaxed);
        let (rows, bytes) = prefix(&piece, limit);
        piece.rows.truncate(rows);
        piece.crdt_rows.truncate(rows);
        let permits = (bytes.saturating_mul(BATCH_BYTES_MAX) / limit).min(IMPORT_BYTES_MAX);
        let _permit = self.in_flight.acquire_many(permits as u32).await;
        let started = Instant::now();
        let result = client.import(piece).await;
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
