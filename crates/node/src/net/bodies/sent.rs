//! The body of an answer: handed over in pieces, and reset when its reader takes none.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use hyper::http::HeaderMap;
use hyper::rt::Executor;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::body::Body;

use super::timer::Timer;
use super::{Budget, Call, Share};

/// The bytes of an answer that are handed to the transport at once. It holds them in memory when
/// the reader has left no room for them.
const PIECE: usize = 16 << 10;
/// The last bytes of a message are handed over last and copied, so that a reader who stands still
/// at the end of an answer does not keep all of it in memory: after this piece nothing watches.
const TAIL: usize = 1 << 10;

/// The body of an answer, in pieces.
pub(in crate::net) struct Sent {
    body: Body,
    call: Call,
    share: Share,
    /// What the transport has not asked for yet.
    rest: Bytes,
    /// The bytes that it asked for last.
    given: u64,
    reader: Arc<Reader>,
    ended: bool,
}

impl Sent {
    /// An answer to the call, for the task that this is polled in.
    pub(in crate::net) fn new(body: Body, call: Call, budget: Arc<Budget>) -> Self {
        let reader = READER.try_with(Arc::clone).unwrap_or_default();
        let (share, rest) = (Share::new(budget), Bytes::new());
        Self { body, call, share, rest, given: 0, reader, ended: false }
    }

    fn piece(&mut self) -> Frame<Bytes> {
        let length = match self.rest.len() {
            short @ ..=TAIL => short,
            long => (long - TAIL).min(PIECE),
        };
        let piece = self.rest.split_to(length);
        // A tiny answer holds nothing of the budget.
        self.given = (length as u64).min(self.share.bytes);
        self.reader.waits_since(Some(Instant::now()));
        Frame::data(if self.rest.is_empty() { Bytes::copy_from_slice(&piece) } else { piece })
    }
}

impl HttpBody for Sent {
    type Data = Bytes;
    type Error = <Body as HttpBody>::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let me = &mut *self;
        // It asks for more when there was room for what it had.
        me.reader.waits_since(None);
        me.share.give_back(std::mem::take(&mut me.given));
        if !me.rest.is_empty() {
            return Poll::Ready(Some(Ok(me.piece())));
        }
        if me.ended {
            return Poll::Ready(None);
        }
        let frame = ready!(Pin::new(&mut me.body).poll_frame(context));
        let data = match frame {
            Some(Ok(frame)) => match frame.into_data() {
                Ok(data) => data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            },
            other => return Poll::Ready(other),
        };
        // A tiny answer is not counted: calls bound their number, and it may be of a write.
        let fits = data.len() <= TAIL || me.share.take(data.len(), data.len());
        if !fits && me.call.had_room {
            me.share.take_beyond(data.len());
        }
        if fits || me.call.had_room {
            me.rest = data;
            return Poll::Ready(Some(Ok(me.piece())));
        }
        me.ended = true;
        let mut trailers = HeaderMap::new();
        let status = me.call.unanswered(me.share.budget.refuse("this answer"));
        Poll::Ready(Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && (self.ended || self.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

tokio::task_local! {
    /// The reader of the answer that a task sends.
    static READER: Arc<Reader>;
}

/// The reader of one answer.
#[derive(Debug, Default)]
struct Reader {
    /// Since when it has not taken the last piece.
    waits_since: Mutex<Option<Instant>>,
}

impl Reader {
    fn waits_since(&self, since: Option<Instant>) {
        *self.waits_since.lock() = since;
    }

    /// Waits until the reader has taken nothing for `patience`. It is polled after the answer, in
    /// the same task, so a call needs no timer until its reader lets it wait.
    async fn until_unread(&self, patience: Duration) {
        let mut timer = Timer::default();
        poll_fn(|context| {
            let Some(since) = *self.waits_since.lock() else { return Poll::Pending };
            timer.poll_until(since + patience, context)
        })
        .await;
    }
}

/// Runs the calls of a connection, each as a task that ends when its answer stays unread.
#[derive(Clone)]
pub(in crate::net) struct Tasks(pub(in crate::net) Arc<Budget>);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Tasks {
    fn execute(&self, call: F) {
        let (budget, reader) = (self.0.clone(), Arc::<Reader>::default());
        let watched = reader.clone();
        tokio::spawn(READER.scope(reader, async move {
            tokio::select! {
                biased;
                () = call => {}
                () = watched.until_unread(budget.patience.answer) => {
                    budget.unread.inc();
                }
            }
        }));
    }
}
