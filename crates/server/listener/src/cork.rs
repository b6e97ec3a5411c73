//! Coalesces a connection's pending output into one socket write.
//!
//! h2 writes each frame of 256 bytes or more separately, which costs a system call, a TCP segment
//! and a client wake-up per response.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Writes wait for the socket once this many bytes are buffered.
const BUFFER_BYTES_MAX: usize = 64 << 10;

/// A stream that buffers writes until the future that uses it yields. See [`Self::serve`].
pub(crate) struct Corked<S>(Arc<Mutex<CorkBuffer<S>>>);

struct CorkBuffer<S> {
    stream: S,
    bytes: BytesMut,
}

impl<S: AsyncWrite + Unpin> CorkBuffer<S> {
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.bytes.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.bytes))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.bytes.advance(written),
            }
        }
        Pin::new(&mut self.stream).poll_flush(context)
    }
}

impl<S: AsyncWrite + Unpin> Corked<S> {
    /// Runs `user` and flushes its writes whenever it yields. Bytes still buffered when it finishes
    /// are lost, unless it shuts the stream down first.
    ///
    /// # Errors
    /// `user` or a write failed.
    pub(crate) async fn serve<F: Future<Output = io::Result<()>>>(
        stream: S,
        user: impl FnOnce(Self) -> F,
    ) -> io::Result<()> {
        let buffer = Arc::new(Mutex::new(CorkBuffer { stream, bytes: BytesMut::new() }));
        let mut user = pin!(user(Self(buffer.clone())));
        poll_fn(|context| {
            let ended = user.as_mut().poll(context);
            let mut buffer = buffer.lock();
            if buffer.poll_send(context)?.is_ready() {
                // An idle connection keeps no buffer.
                buffer.bytes = BytesMut::new();
            }
            ended
        })
        .await
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Corked<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Corked<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut buffer = self.0.lock();
        if buffer.bytes.len() >= BUFFER_BYTES_MAX {
            ready!(buffer.poll_send(context))?;
        }
        let length = parts.iter().map(|part| part.len()).sum();
        buffer.bytes.reserve(length);
        parts.iter().for_each(|part| buffer.bytes.extend_from_slice(part));
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffer = self.0.lock();
        ready!(buffer.poll_send(context))?;
        Pin::new(&mut buffer.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::{FutureExt, poll};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn what_is_written_leaves_together_when_its_writer_waits() {
        let (ours, mut theirs) = duplex(100);
        let served = Corked::serve(ours, async |mut ours| {
            let mut read = [0; 100];
            for _ in 0..3 {
                ours.write_all(b"answer").await?;
                ours.flush().await?;
                assert!(theirs.read(&mut read).now_or_never().is_none());
            }
            tokio::task::yield_now().await;
            assert_eq!(theirs.read(&mut read).now_or_never().unwrap()?, 18);
            Ok(())
        });
        served.await.unwrap();
    }

    #[tokio::test]
    async fn a_slow_reader_stops_the_writer_and_misses_nothing() {
        let (ours, mut theirs) = duplex(1_000);
        let all: Vec<u8> = (0..50_000).flat_map(u32::to_le_bytes).collect();
        let written = Cell::new(0);
        let mut served = pin!(Corked::serve(ours, async |mut ours| {
            for frame in all.chunks(1_000) {
                ours.write_all(frame).await?;
                written.set(written.get() + frame.len());
            }
            ours.shutdown().await
        }));
        assert!(poll!(&mut served).is_pending());
        assert!(written.get() <= BUFFER_BYTES_MAX + 2_000, "{written:?}");
        let mut read = Vec::new();
        tokio::try_join!(served, theirs.read_to_end(&mut read)).unwrap();
        assert!(read == all);
    }
}
