//! The Pipeline RPC, which multiplexes many operations over one stream.
//!
//! A task per stream receives frames, executes their operations concurrently, and batches the
//! responses into frames. The [`sequencer`] ensures that writes to one shard reach its leader in
//! the order in which they were sent.
//!
//! Memory is bounded in three ways:
//!
//! - Credit limits the operations that are sent but unanswered.
//! - A per-stream buffer limits unread responses. When it is full, operations that can return
//!   values wait. Writes already proposed still complete, so a stalled client holds no shared
//!   resource.
//! - The node's response budget covers all streams and RPCs. A large response that exceeds it loses
//!   its values, and small ones are sent a few at a time, so the budget never ends a stream.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, Stream, StreamExt, poll};
use prost::Message;
use quorate_admission::{Permit, User};
use quorate_multiraft::batching::waker::with_batch_waker;
use quorate_proto::limits::REQUEST_BYTES_MAX;
use quorate_proto::v1::pipeline_answer::Result as Answer;
use quorate_proto::v1::pipeline_operation::Operation;
use quorate_proto::v1::{
    self, Failure, PipelineAnswer, PipelineCredit, PipelineOperation, PipelineRequest,
    PipelineResponse, Reason,
};
use quorate_raft::SMALL_BYTES;
use quorate_router::context::RequestContext;
use quorate_router::lifecycle::DrainGuard;
use quorate_router::metrics::ShedReason;
use quorate_router::outcome::{OutcomeScope, retry_after};
use quorate_router::stream::sequencer::{self, ShardLock, WriteSequencer};
use quorate_router::stream::{STREAM_BUFFER_BYTES, StreamSlot};
use quorate_router::validate::over_limit;
use quorate_util::future::boxed;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::coop::unconstrained;
use tokio::time::timeout_at;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::steps;
use super::writes::{ConvertedWrite, WriteRequest};
use crate::middleware::{CallerConnection, KvOperation, Middleware, check_features, oversized};

/// A client's credit in operations. It equals a connection's concurrency limit, which an otherwise
/// idle node always admits.
const OPERATIONS_MAX: u64 = 256;
/// A client's credit in bytes: two maximal requests, so that one can arrive while another runs.
const BYTES_MAX: u64 = 2 * REQUEST_BYTES_MAX as u64;
/// The credit multiplier for a stream from another node, which carries several clients' writes.
const PEER_CREDIT_FACTOR: u64 = 8;
/// The maximum size of a response frame. No more frames are received while this much is unsent.
const FRAME_BYTES: usize = 1 << 20;
/// Credit is returned in an otherwise empty frame once 1/N of it has accumulated.
const CREDIT_PARTS: u64 = 4;
/// Responses up to this size are not charged to the budget until they are framed, because credit
/// bounds their number. A frame may always carry this many bytes of them.
const TINY_BYTES: usize = 1 << 10;

/// Spawns the task for a stream, and returns its response frames.
pub fn serve(
    middleware: Middleware,
    context: RequestContext,
    connection: Option<CallerConnection>,
    operations: Streaming<PipelineRequest>,
) -> impl Stream<Item = Result<PipelineResponse, Failure>> + Send + 'static {
    let (frames, answers) = mpsc::channel::<ResponseFrame>(1);
    let driver = PipelineDriver::new(middleware, context, connection);
    tokio::spawn(with_batch_waker(driver.run(operations, frames)));
    // The listener polls only when it can take a frame, and charges it to the budget from then on.
    ReceiverStream::new(answers).map(|(frame, _held)| frame)
}

/// A completed operation.
struct Completed {
    answer: PipelineAnswer,
    /// The encoded size of the response.
    length: usize,
    /// The size of the request, which is returned as credit.
    credit: u64,
    /// Delays a drain until the response is framed.
    guard: Option<Arc<DrainGuard>>,
    reservations: Reservations,
}

/// A response's reservations in the stream's buffer and in the node's budget.
type Reservations = (Option<OwnedSemaphorePermit>, Option<Permit>);

/// A frame and the reservations of its responses.
type ResponseFrame = (Result<PipelineResponse, Failure>, Vec<Reservations>);

/// The state of one stream.
struct PipelineDriver {
    middleware: Middleware,
    /// The context of the stream.
    context: RequestContext,
    connection: Option<CallerConnection>,
    /// Marks the connection as busy while any operation is in flight.
    busy_guard: Option<Box<dyn Send>>,
    running: FuturesUnordered<BoxFuture<'static, Completed>>,
    /// The ids of unanswered operations.
    ids: HashSet<u64>,
    /// Completed operations that are not yet in a frame.
    done: VecDeque<Completed>,
    done_bytes: usize,
    /// The client's remaining credit.
    credit: PipelineCredit,
    /// Credit to return in the next frame.
    earned: PipelineCredit,
    granted: PipelineCredit,
    sequencer: WriteSequencer,
    buffer: Arc<Semaphore>,
    /// The stream's final result, sent after all responses; `None` while it still receives frames.
    end: Option<Result<(), Failure>>,
    /// Whether the client should close the stream, and whether it has been told.
    ending: bool,
    ending_sent: bool,
}

impl PipelineDriver {
    fn new(
        middleware: Middleware,
        context: RequestContext,
        connection: Option<CallerConnection>,
    ) -> Self {
        let of_node = connection.as_ref().is_some_and(|connection| connection.0.is_peer());
        let times = if of_node { PEER_CREDIT_FACTOR } else { 1 };
        let granted =
            PipelineCredit { operations: OPERATIONS_MAX * times, bytes: BYTES_MAX * times };
        Self {
            middleware,
            context,
            connection,
            busy_guard: None,
            running: FuturesUnordered::new(),
            ids: HashSet::new(),
            done: VecDeque::new(),
            done_bytes: 0,
            credit: PipelineCredit::default(),
            earned: granted,
            granted,
            sequencer: WriteSequencer::default(),
            buffer: Arc::new(Semaphore::new(StreamSlot::units(STREAM_BUFFER_BYTES) as usize)),
            end: None,
            ending: false,
            ending_sent: false,
        }
    }

    /// Runs until the client disconnects, or until its input ends or fails and every operation is
    /// answered.
    async fn run(
        mut self,
        mut operations: Streaming<PipelineRequest>,
        frames: mpsc::Sender<ResponseFrame>,
    ) {
        let lifecycle = self.middleware.lifecycle().clone();
        let connection = self.connection.clone();
        let ends = async {
            let leaves = async {
                match &connection {
                    Some(connection) => connection.0.closing().cancelled().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = lifecycle.wait_until_rejecting() => {}
                () = leaves => {}
            }
        };
        let mut ends = std::pin::pin!(with_batch_waker(ends));
        loop {
            let idle = self.running.is_empty();
            if idle {
                self.busy_guard = None;
            }
            if idle
                && self.done.is_empty()
                && let Some(end) = self.end
            {
                if let Err(failure) = end {
                    // The client may have disconnected.
                    let _ = frames.send((Err(failure), Vec::new())).await;
                }
                return;
            }
            let takes = self.end.is_none() && self.done_bytes < FRAME_BYTES;
            let has_frame = self.has_frame();
            tokio::select! {
                biased;
                () = &mut ends, if !self.ending => self.ending = true,
                // Polled before framing, so that a frame holds every available response.
                Some(done) = unconstrained(self.running.next()), if !idle => {
                    self.finish(done);
                    while let Poll::Ready(Some(done)) = poll!(unconstrained(self.running.next())) {
                        self.finish(done);
                    }
                }
                buffer = frames.reserve(), if has_frame => match buffer {
                    Ok(buffer) => {
                        let (frame, reservations) = self.frame();
                        buffer.send((Ok(frame), reservations));
                    }
                    Err(_) => return,
                },
                // Notice a disconnect even with nothing to send.
                () = frames.closed(), if !has_frame => return,
                frame = operations.message(), if takes => {
                    self.end = match frame {
                        Ok(Some(frame)) => self.receive(frame).err().map(Err),
                        Ok(None) => Some(Ok(())),
                        Err(status) => Some(Err(broken(&status))),
                    };
                }
            }
        }
    }

    /// Starts the operations of a frame. An error ends the stream.
    fn receive(&mut self, frame: PipelineRequest) -> Result<(), Failure> {
        let PipelineRequest { operations, required_features } = frame;
        let lengths: Vec<usize> = operations.iter().map(Message::encoded_len).collect();
        let whole: usize = lengths.iter().sum();
        let mut rejection = check_features(&required_features).err();
        // A single operation is subject to its own limits.
        if operations.len() > 1 && whole > REQUEST_BYTES_MAX {
            rejection = Some(too_large(whole));
        }
        for (operation, length) in operations.into_iter().zip(lengths) {
            let (id, length) = (operation.id, length as u64);
            if !self.ids.insert(id) {
                let message = format!("operation {id} was sent again before it was answered");
                let field = "operations.id".to_owned();
                return Err(Failure { field, ..Failure::of(Reason::BadRequest, message) });
            }
            let covered = self.credit.operations > 0 && self.credit.bytes >= length;
            let rejection = match &rejection {
                Some(rejection) => Some(rejection.clone()),
                None if !covered => Some(beyond_credit()),
                None => None,
            };
            // An operation that exceeded the credit returns none.
            let credit = if covered { length } else { 0 };
            if covered {
                self.credit.operations -= 1;
                self.credit.bytes -= length;
            }
            if self.busy_guard.is_none() {
                self.busy_guard = self.connection.as_ref().map(|connection| connection.0.begin());
            }
            self.begin(operation, credit, rejection);
        }
        Ok(())
    }

    /// Starts an operation and polls it once, so that writes queue for their shard in order.
    fn begin(&mut self, mut operation: PipelineOperation, credit: u64, rejection: Option<Failure>) {
        let id = operation.id;
        let stream = Arc::new(StreamSlot::new(self.buffer.clone()));
        let context = self.context.of_operation(&mut operation, stream.clone());
        let job = PipelinedOperation {
            user: self.context.principal,
            middleware: self.middleware.clone(),
            stream,
            id,
            credit,
            shard_lock: None,
        };
        macro_rules! dispatch {
            ($($method:ident: $_function:ident($_request:ident) -> $_response:ident;)+) => {
                match operation.operation {
                    Some(Operation::Get(get)) => {
                        self.prepare(job, context, get, Answer::Get, rejection)
                    }
                    $(Some(Operation::$method(request)) => {
                        let write = ConvertedWrite::from(request);
                        self.prepare(job, context, write, Answer::$method, rejection)
                    })+
                    // Only other nodes have no caller to authorize.
                    Some(Operation::Step(step)) if context.caller.is_none() => {
                        boxed(|| job.execute_step(context, step, rejection))
                    }
                    Some(Operation::Step(_)) | None => {
                        return self.finish(job.done(Answer::Failure(unknown_operation()), None));
                    }
                }
            };
        }
        let mut running = quorate_proto::methods!(pipelined_writes => dispatch);
        // `self.running` polls it again, with a waker.
        match unconstrained(&mut running).now_or_never() {
            Some(done) => self.finish(done),
            None => self.running.push(running),
        }
    }

    /// Creates an operation's future. Each method has its own type, so that a read does not
    /// allocate as much as a write.
    fn prepare<R: KvOperation>(
        &mut self,
        mut job: PipelinedOperation,
        context: RequestContext,
        mut request: R,
        wrap: fn(R::Response) -> Answer,
        rejection: Option<Failure>,
    ) -> BoxFuture<'static, Completed> {
        if let Some(failure) = rejection {
            return Box::pin(std::future::ready(job.reject(&context, &request, failure)));
        }
        if let Some(command) = request.command()
            && let Some(node_ctx) = self.middleware.node_ctx()
            && let Some(map) = node_ctx.map.get()
        {
            let owner = command.locate(&node_ctx, &map);
            job.shard_lock = Some(self.sequencer.lock_for(&map, owner));
        }
        boxed(|| job.execute(context, request, wrap))
    }

    fn finish(&mut self, done: Completed) {
        self.done_bytes += done.length;
        if done.credit > 0 {
            self.earned.operations += 1;
            self.earned.bytes += done.credit;
        }
        self.done.push_back(done);
    }

    /// Whether there is something to send.
    fn has_frame(&self) -> bool {
        let uses = |earned: u64, granted: u64| earned * CREDIT_PARTS >= granted;
        !self.done.is_empty()
            || uses(self.earned.operations, self.granted.operations)
            || uses(self.earned.bytes, self.granted.bytes)
            || (self.ending && !self.ending_sent)
    }

    /// Reserves budget for the small responses of the next frame, and returns how many bytes of
    /// them it may carry. A few are allowed even if the budget is exhausted.
    fn reserve_for_small(&self) -> (Option<Permit>, usize) {
        let short = self.done.iter().filter(|done| !done.is_reserved());
        let bytes = short.map(|done| done.length).sum::<usize>().min(FRAME_BYTES);
        if bytes <= TINY_BYTES {
            return (None, TINY_BYTES);
        }
        let (user, budget) = (self.context.principal, self.middleware.response_budget());
        let share = budget.and_then(|budget| budget.try_take(user, bytes as u64));
        let free = if share.is_some() { bytes } else { TINY_BYTES };
        (share, free)
    }

    /// Builds the next frame from responses, returned credit and the request to close.
    fn frame(&mut self) -> (PipelineResponse, Vec<Reservations>) {
        let (share, mut free) = self.reserve_for_small();
        // Without a reservation few responses fit, and spare capacity would not be accounted for.
        let expected = if share.is_some() { self.done.len() } else { 0 };
        let mut answers = Vec::with_capacity(expected.min(OPERATIONS_MAX as usize));
        let (mut all_reservations, mut bytes) = (vec![(None, share)], 0);
        while bytes < FRAME_BYTES {
            let is_first = answers.is_empty();
            let fits = |done: &mut Completed| {
                let is_reserved = done.is_reserved() || done.length <= free;
                is_first || (is_reserved && bytes + done.length <= FRAME_BYTES)
            };
            let Some(done) = self.done.pop_front_if(fits) else { break };
            if !done.is_reserved() {
                free = free.saturating_sub(done.length);
            }
            let Completed { answer, length, guard, reservations, .. } = done;
            // The client can reuse the id only after it has seen the response.
            self.ids.remove(&answer.id);
            bytes += length;
            answers.push(answer);
            if reservations.0.is_some() || reservations.1.is_some() {
                all_reservations.push(reservations);
            }
            drop(guard);
        }
        self.done_bytes -= bytes;
        let earned = std::mem::take(&mut self.earned);
        self.credit.operations += earned.operations;
        self.credit.bytes += earned.bytes;
        self.ending_sent = self.ending;
        let credit = (earned != PipelineCredit::default()).then_some(earned);
        (PipelineResponse { answers, credit, ending: self.ending }, all_reservations)
    }
}

impl Completed {
    /// Whether the response has its own reservation in the node's budget.
    fn is_reserved(&self) -> bool {
        self.reservations.1.is_some()
    }
}

/// An operation in flight.
struct PipelinedOperation {
    user: User,
    middleware: Middleware,
    stream: Arc<StreamSlot>,
    id: u64,
    credit: u64,
    shard_lock: Option<Arc<Mutex<ShardLock>>>,
}

impl PipelinedOperation {
    fn execute<R: KvOperation>(
        mut self,
        context: RequestContext,
        mut request: R,
        wrap: fn(R::Response) -> Answer,
    ) -> impl Future<Output = Completed> {
        let shard_lock = self.shard_lock.take();
        // An `async fn` would store and copy its arguments twice.
        async move {
            if let Some(shard_lock) = shard_lock {
                let value_bytes_max = self.middleware.value_bytes_max();
                let largest =
                    request.command().map_or(0, |it| it.response_bytes_max(value_bytes_max));
                let waits = async {
                    self.stream.hold_shard_lock(sequencer::acquire(shard_lock).await);
                    if largest > 0 {
                        self.stream.reserve(largest).await;
                    }
                };
                if timeout_at(context.deadline, waits).await.is_err() {
                    let message = "the deadline passed while the write was queued in its stream; \
                                   it was not proposed";
                    let failure = retry_after(Failure::of(Reason::Overloaded, message), 100);
                    return self.reject(&context, &request, failure);
                }
            }
            let (result, guard) = self.middleware.pipelined(context, request).await;
            self.done(result.map_or_else(Answer::Failure, wrap), guard)
        }
    }

    async fn execute_step(
        self,
        context: RequestContext,
        step: Bytes,
        rejection: Option<Failure>,
    ) -> Completed {
        let (result, guard) = match rejection {
            Some(failure) => (Err(failure), None),
            None => steps::execute(&self.middleware, context, step).await,
        };
        self.done(result.map_or_else(Answer::Failure, Answer::Step), guard)
    }

    fn reject<R: KvOperation>(
        &self,
        context: &RequestContext,
        request: &R,
        failure: Failure,
    ) -> Completed {
        let failure = self.middleware.reject_pipelined(context, request, failure);
        self.done(Answer::Failure(failure), None)
    }

    /// Completes the operation and charges its response to the budget.
    fn done(&self, answer: Answer, guard: Option<Arc<DrainGuard>>) -> Completed {
        let mut answer = PipelineAnswer { id: self.id, result: Some(answer) };
        let mut length = answer.encoded_len();
        let mut share = None;
        if length > TINY_BYTES
            && let Some(budget) = self.middleware.response_budget()
        {
            share = budget.try_take(self.user, length as u64);
            // A Prepare has taken its intents by now, so a small response is worth keeping.
            let is_kept =
                matches!(answer.result, Some(Answer::Step(_))) && length as u64 <= SMALL_BYTES;
            if share.is_none() && !is_kept {
                self.middleware.metrics.shed.record(ShedReason::Bodies);
                answer.result = answer.result.map(without_values);
                length = answer.encoded_len();
            }
        }
        let buffer = self.stream.take_reservation(length);
        Completed { answer, length, credit: self.credit, guard, reservations: (buffer, share) }
    }
}

fn unknown_operation() -> Failure {
    let message = "the operation type is missing or unknown";
    Failure { field: "operations.operation".to_owned(), ..Failure::of(Reason::BadRequest, message) }
}

/// Shrinks a response that exceeds the budget: a read fails, and a write omits its values.
fn without_values(mut answer: Answer) -> Answer {
    macro_rules! omit {
        ($($method:ident: $_function:ident($request:ident) -> $_response:ident;)+) => {
            match &mut answer {
                $(Answer::$method(wrap) => v1::$request::omit_values(wrap),)+
                Answer::Get(_) => return Answer::Failure(over_response_budget()),
                Answer::Step(response) => match steps::without_values(response.clone()) {
                    Some(smaller) => *response = smaller,
                    None => return Answer::Failure(over_response_budget()),
                },
                Answer::Failure(_) => {}
            }
        };
    }
    quorate_proto::methods!(pipelined_writes => omit);
    answer
}

fn over_response_budget() -> Failure {
    let message = "this node has no memory left for unread responses; the limit is a share of \
                   --memory; retry later";
    OutcomeScope::Read.report(retry_after(Failure::of(Reason::Overloaded, message), 100))
}

fn too_large(bytes: usize) -> Failure {
    let message = format!(
        "the operations of the frame are {bytes} bytes long; the limit is {REQUEST_BYTES_MAX} bytes"
    );
    over_limit(Reason::TooLarge, "operations", message, REQUEST_BYTES_MAX)
}

fn beyond_credit() -> Failure {
    let message = "the operation exceeds its stream's credit; wait for more credit";
    retry_after(Failure::of(Reason::Overloaded, message), 100)
}

/// The failure of a stream that cannot be read.
fn broken(status: &Status) -> Failure {
    if let Some((failure, _)) = Failure::from_details(status.details()) {
        return failure;
    }
    let message = format!("the frame cannot be read: {}", status.message());
    match status.code() {
        Code::Internal | Code::InvalidArgument => Failure::of(Reason::BadRequest, message),
        Code::OutOfRange => oversized(status),
        code => Failure { code: code as i32, ..Failure::of(Reason::BadRequest, message) },
    }
}
