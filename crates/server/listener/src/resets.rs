//! Paces the stream resets of a peer, so that they never trigger the rapid-reset guard of HTTP/2.
//!
//! h2 reads all available input before it accepts a stream, and closes a connection with too many
//! streams that were reset before they were accepted. After a stall, a peer's connection can hold
//! any number of those: one for each forwarded call that was cancelled or timed out. The limit is
//! fixed before the caller has authenticated, and it bounds memory, so it cannot be raised for
//! peers. Instead, reading pauses after each burst of resets until their calls have been dropped.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, ReadBuf};

use crate::executor::ConnectionExecutor;

const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
const RST_STREAM: u8 = 3;
/// Keeps the small DATA frames of a burst within h2's separate limit on those.
const BURST_MAX: u32 = 256;

/// Reads one connection in bursts with a limited number of resets.
pub(crate) struct ResetPacer {
    executor: ConnectionExecutor,
    burst: u32,
    scanner: Scanner,
    /// The part of the last read that lies beyond the burst.
    unread: Bytes,
    state: State,
}

enum State {
    Reading,
    /// Until this round of the connection has ended.
    Paused(u64),
    /// The caller is not a peer, so the guard applies.
    Disabled,
}

impl ResetPacer {
    /// Creates a pacer for a connection that runs on `executor` and tolerates `calls_max` pending
    /// resets.
    pub(crate) fn new(calls_max: u32, executor: ConnectionExecutor) -> Self {
        let burst = calls_max.min(BURST_MAX);
        let scanner = Scanner::new(burst);
        Self { executor, burst, scanner, unread: Bytes::new(), state: State::Reading }
    }

    /// Reads from `stream`. Every caller gets the first pause: on a connection that was opened
    /// during a stall, it is the calls of the first burst that authenticate a peer.
    pub(crate) fn poll_read(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        is_peer: impl FnOnce() -> bool,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if matches!(self.state, State::Reading) && self.scanner.resets_left == 0 {
            self.state = State::Paused(self.executor.round());
        }
        if let State::Paused(round) = self.state {
            if round == self.executor.round() {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            self.scanner.resets_left = self.burst;
            self.state = if is_peer() { State::Reading } else { State::Disabled };
        }
        let mut allowed = |bytes: &[u8]| match self.state {
            State::Disabled => bytes.len(),
            _ => self.scanner.scan(bytes),
        };
        if self.unread.is_empty() {
            let start = buffer.filled().len();
            ready!(Pin::new(stream).poll_read(context, buffer))?;
            let end = start + allowed(&buffer.filled()[start..]);
            self.unread = Bytes::copy_from_slice(&buffer.filled()[end..]);
            buffer.set_filled(end);
        } else {
            let length = allowed(&self.unread[..self.unread.len().min(buffer.remaining())]);
            buffer.put_slice(&self.unread.split_to(length));
        }
        Poll::Ready(Ok(()))
    }
}

/// Follows frame boundaries to count resets. Validation is left to h2.
struct Scanner {
    /// Bytes before the next frame header.
    skip: usize,
    header: [u8; FRAME_HEADER_BYTES],
    filled: usize,
    resets_left: u32,
}

impl Scanner {
    fn new(resets_left: u32) -> Self {
        Self { skip: PREFACE_BYTES, header: [0; FRAME_HEADER_BYTES], filled: 0, resets_left }
    }

    /// Consumes `bytes`, at most through the header of the last allowed reset; returns how many.
    fn scan(&mut self, bytes: &[u8]) -> usize {
        let mut rest = bytes;
        while !rest.is_empty() && self.resets_left > 0 {
            let skipped = self.skip.min(rest.len());
            self.skip -= skipped;
            rest = &rest[skipped..];
            let taken = (FRAME_HEADER_BYTES - self.filled).min(rest.len());
            self.header[self.filled..][..taken].copy_from_slice(&rest[..taken]);
            self.filled += taken;
            rest = &rest[taken..];
            if self.filled == FRAME_HEADER_BYTES {
                let [a, b, c, kind, ..] = self.header;
                self.skip = u32::from_be_bytes([0, a, b, c]) as usize;
                self.filled = 0;
                self.resets_left -= u32::from(kind == RST_STREAM);
            }
        }
        bytes.len() - rest.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resets_are_counted_however_the_input_is_split() {
        let reset = [0, 0, 4, RST_STREAM, 0, 0, 0, 0, 1, 0, 0, 0, 8];
        let data = |length| [0, 0, length, 0, 0, 0, 0, 0, 1];
        // The first of the three is the payload of a DATA frame.
        let input = [&[3; PREFACE_BYTES][..], &data(13), &reset, &reset, &data(0), &reset].concat();
        for size in 1..=input.len() {
            let mut scanner = Scanner::new(2);
            let consumed: usize = input.chunks(size).map(|chunk| scanner.scan(chunk)).sum();
            assert_eq!(consumed, input.len() - 4, "in reads of {size} bytes");
        }
    }
}
