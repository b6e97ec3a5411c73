//! Pipeline: many operations over one stream.
//!
//! Each stream has a task that takes frames, carries their operations out together, and puts the
//! answers into frames as they come. Writes on one shard are handed to its leader in the order in
//! which they were sent: each has its [turn](crate::turns), which passes to the next one when the
//! write was proposed or passed on.
//!
//! What a stream holds is bounded: by credit for what was sent and is not answered, and by *room*
//! for answers that its reader has not taken. With the room used up reads and writes that may
//! answer with values wait, and no further frame is taken; what was proposed before is answered, so
//! that a reader that stands still holds nothing that other calls need. Over all streams, answers
//! that are not taken have the same budget as those of calls. Of an answer that does not fit the
//! values are left out; short ones wait, and go out a few at a time. So the budget ends no stream.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::task::Poll;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt, poll};
use prost::Message;
use quorate_bugs::{Bug, Bugs};
use quorate_multiraft::bell::with_bell;
use quorate_proto::limits::REQUEST_BYTES_MAX;
use quorate_proto::v1::pipeline_answer::Result as Answer;
use quorate_proto::v1::pipeline_operation::Operation as Asked;
use quorate_proto::v1::{
    self, Failure, PipelineAnswer, PipelineCredit, PipelineOperation, PipelineRequest,
    PipelineResponse, Reason,
};
use quorate_store::context::Context;
use quorate_store::node_context::{CallGuard, HeldAnswer};
use quorate_store::outcome::{Subject, retry_after};
use quorate_store::stream::sequencer::{self, Turn, Turns};
use quorate_store::stream::{InStream, ROOM_BYTES};
use quorate_store::validate::over_limit;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::coop::unconstrained;
use tokio::time::timeout_at;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::writes::{ConvertedWrite, WriteRequest};
use crate::middleware::{CallerConnection, Calls, KvOperation, check_features, oversized};

/// Operations that a client may have sent and not seen answered: as many as a connection may have
/// calls, which a node that is not busy always takes.
const OPERATIONS_MAX: u64 = 256;
/// Bytes of these operations: two of the largest, so that one is under way while another comes.
const BYTES_MAX: u64 = 2 * REQUEST_BYTES_MAX as u64;
/// The share of a stream on which another node passes operations on: that of several clients.
const FROM_NODES: u64 = 8;
/// A frame of answers with this many bytes takes no further answer, and with as many bytes waiting
/// to be read no further operation is taken.
const FRAME_BYTES: usize = 1 << 20;
/// Credit is given back in a frame of its own when this part of it has been used.
const CREDIT_PARTS: u64 = 4;
/// Answers of up to this many bytes are short: they are not counted before they are in a frame,
/// because the credit bounds their number, and a frame may have as many bytes of them in any case.
const TINY_BYTES: usize = 1 << 10;

/// Carries out the operations of a stream.
pub fn serve(
    calls: Calls,
    context: Context,
    connection: Option<CallerConnection>,
    operations: Streaming<PipelineRequest>,
) -> impl Stream<Item = Result<PipelineResponse, Failure>> + Send + 'static {
    let (frames, answers) = mpsc::channel::<Frame>(1);
    let driver = Driver::new(calls, context, connection);
    tokio::spawn(with_bell(driver.run(operations, frames)));
    // The listener asks for a frame when there is room for it, and counts it from then on.
    ReceiverStream::new(answers).map(|(frame, _held)| frame)
}

/// An answered operation.
struct Done {
    answer: PipelineAnswer,
    /// The bytes of the answer.
    length: usize,
    /// The bytes of the operation, which are given back as credit.
    credit: u64,
    /// What a drain waits for until the listener has the answer.
    guard: Option<Arc<CallGuard>>,
    held: Held,
}

/// What an answer holds until the connection has room for it.
type Held = (Option<OwnedSemaphorePermit>, Option<HeldAnswer>);

/// A frame with what its answers hold.
type Frame = (Result<PipelineResponse, Failure>, Vec<Held>);

/// The state of one stream.
struct Driver {
    calls: Calls,
    /// The context of the stream.
    context: Context,
    connection: Option<CallerConnection>,
    /// Counts the connection as used while an operation is under way.
    used: Option<Box<dyn Send>>,
    running: FuturesUnordered<BoxFuture<'static, Done>>,
    /// The numbers of the operations without an answer.
    ids: HashSet<u64>,
    /// What is answered and not in a frame yet.
    done: VecDeque<Done>,
    done_bytes: usize,
    /// What the client may still send.
    credit: PipelineCredit,
    /// What it may send in addition, which it does not know yet.
    earned: PipelineCredit,
    granted: PipelineCredit,
    turns: Turns,
    room: Arc<Semaphore>,
    /// How the stream ends when everything before is answered; `None` = it takes frames.
    end: Option<Result<(), Failure>>,
    /// Whether the client is asked to end the stream; and whether it knows.
    ending: bool,
    ending_said: bool,
    /// The mistake to make, in a stream of another node.
    bugs: Bugs,
}

impl Driver {
    fn new(calls: Calls, context: Context, connection: Option<CallerConnection>) -> Self {
        let of_node = connection.as_ref().is_some_and(|connection| connection.0.is_of_node());
        let times = if of_node { FROM_NODES } else { 1 };
        let granted =
            PipelineCredit { operations: OPERATIONS_MAX * times, bytes: BYTES_MAX * times };
        let bugs = if of_node { calls.bugs() } else { Bugs::default() };
        Self {
            bugs,
            calls,
            context,
            connection,
            used: None,
            running: FuturesUnordered::new(),
            ids: HashSet::new(),
            done: VecDeque::new(),
            done_bytes: 0,
            credit: PipelineCredit::default(),
            earned: granted,
            granted,
            turns: Turns::default(),
            room: Arc::new(Semaphore::new(InStream::units(ROOM_BYTES) as usize)),
            end: None,
            ending: false,
            ending_said: false,
        }
    }

    /// Runs until the client has ended its side, or sent what cannot be taken, and everything
    /// before is answered; or until it has left.
    async fn run(
        mut self,
        mut operations: Streaming<PipelineRequest>,
        frames: mpsc::Sender<Frame>,
    ) {
        let life = self.calls.life().clone();
        let connection = self.connection.clone();
        let ends = async {
            let leaves = async {
                match &connection {
                    Some(connection) => connection.0.leaving().cancelled().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = life.until_refusing() => {}
                () = leaves => {}
            }
        };
        let mut ends = std::pin::pin!(with_bell(ends));
        loop {
            let idle = self.running.is_empty();
            if idle {
                self.used = None;
            }
            if idle
                && self.done.is_empty()
                && let Some(end) = self.end
            {
                if let Err(failure) = end {
                    // Its reader may have left.
                    let _ = frames.send((Err(failure), Vec::new())).await;
                }
                return;
            }
            let takes = self.end.is_none() && self.done_bytes < FRAME_BYTES;
            let has_frame = self.has_frame();
            tokio::select! {
                biased;
                () = &mut ends, if !self.ending => self.ending = true,
                // Before frames are made, so that one holds all that is answered by then.
                Some(done) = unconstrained(self.running.next()), if !idle => {
                    self.finish(done);
                    while let Poll::Ready(Some(done)) = poll!(unconstrained(self.running.next())) {
                        self.finish(done);
                    }
                }
                room = frames.reserve(), if has_frame => match room {
                    Ok(room) => {
                        let (frame, held) = self.frame();
                        room.send((Ok(frame), held));
                    }
                    Err(_) => return,
                },
                // A client that has left takes no frame.
                () = frames.closed(), if !has_frame => return,
                frame = operations.message(), if takes => {
                    self.end = match frame {
                        Ok(Some(frame)) => self.take(frame).await.err().map(Err),
                        Ok(None) => Some(Ok(())),
                        Err(status) => Some(Err(broken(&status))),
                    };
                }
            }
        }
    }

    /// Begins the operations of a frame.
    ///
    /// # Errors
    /// The failure with which the stream ends.
    async fn take(&mut self, frame: PipelineRequest) -> Result<(), Failure> {
        let PipelineRequest { operations, required_features } = frame;
        let lengths: Vec<usize> = operations.iter().map(Message::encoded_len).collect();
        let whole: usize = lengths.iter().sum();
        let mut refusal = check_features(&required_features).err();
        // One alone has its own limit.
        if operations.len() > 1 && whole > REQUEST_BYTES_MAX {
            refusal = Some(too_large(whole));
        }
        for (operation, length) in operations.into_iter().zip(lengths) {
            let (id, length) = (operation.id, length as u64);
            if !self.ids.insert(id) {
                let message = format!("operation {id} was sent again before it was answered");
                let field = "operations.id".to_owned();
                return Err(Failure { field, ..Failure::of(Reason::BadRequest, message) });
            }
            let covered = self.credit.operations > 0 && self.credit.bytes >= length;
            let refusal = match &refusal {
                Some(refusal) => Some(refusal.clone()),
                None if !covered => Some(beyond_credit()),
                None => None,
            };
            // What came beyond the credit gives none back.
            let credit = if covered { length } else { 0 };
            if covered {
                self.credit.operations -= 1;
                self.credit.bytes -= length;
            }
            if self.used.is_none() {
                self.used = self.connection.as_ref().map(|connection| connection.0.begin());
            }
            self.begin(operation, credit, refusal).await;
        }
        Ok(())
    }

    /// Begins an operation: it has come as far as it can without waiting when this returns.
    async fn begin(
        &mut self,
        mut operation: PipelineOperation,
        credit: u64,
        refusal: Option<Failure>,
    ) {
        let id = operation.id;
        let stream = Arc::new(InStream::new(self.room.clone()));
        let context = self.context.of_operation(&mut operation, stream.clone());
        let job = Job { calls: self.calls.clone(), stream, id, credit, turn: None };
        macro_rules! dispatch {
            ($($method:ident: $_function:ident($_request:ident) -> $_response:ident;)+) => {
                match operation.operation {
                    Some(Asked::Get(get)) => self.prepare(job, context, get, Answer::Get, refusal),
                    $(Some(Asked::$method(request)) => {
                        let write = ConvertedWrite::from(request);
                        self.prepare(job, context, write, Answer::$method, refusal)
                    })+
                    None => return self.finish(job.done(Answer::Failure(of_no_kind()), None)),
                }
            };
        }
        let mut running = quorate_proto::methods!(pipelined_writes => dispatch);
        match poll!(unconstrained(&mut running)) {
            Poll::Ready(done) => self.finish(done),
            Poll::Pending => self.running.push(running),
        }
    }

    /// Creates an operation's future. Each method has its own type, so that a read does not
    /// allocate as much as a write.
    fn prepare<R: KvOperation>(
        &mut self,
        mut job: Job,
        context: Context,
        request: R,
        answer: fn(R::Response) -> Answer,
        refusal: Option<Failure>,
    ) -> BoxFuture<'static, Done> {
        if let Some(failure) = refusal {
            return Box::pin(std::future::ready(job.refuse(&context, &request, failure)));
        }
        if let Some(key) = request.command().and_then(|command| command.routing_key()) {
            job.turn = self.calls.map().map(|map| self.turns.of(&map, key));
        }
        Box::pin(job.carry_out(context, request, answer))
    }

    fn finish(&mut self, mut done: Done) {
        let other = || self.ids.iter().filter(|id| **id != done.answer.id).min().copied();
        if self.bugs.when(Bug::AnswersWrongCaller, || other().is_some()) {
            done.answer.id = other().unwrap_or(done.answer.id);
        }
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
            || (self.ending && !self.ending_said)
    }

    /// The room for the short answers of the next frame, which they share, and its bytes. While the
    /// node has none left the frame carries a few of them.
    fn room_of_short(&self) -> (Option<HeldAnswer>, usize) {
        let short = self.done.iter().filter(|done| !done.has_room());
        let bytes = short.map(|done| done.length).sum::<usize>().min(FRAME_BYTES);
        if bytes <= TINY_BYTES {
            return (None, TINY_BYTES);
        }
        let share = self.calls.answers().and_then(|all| HeldAnswer::take(&all, bytes as u64));
        let free = if share.is_some() { bytes } else { TINY_BYTES };
        (share, free)
    }

    /// The next frame: answers, the credit that was earned, and whether the stream is to end.
    fn frame(&mut self) -> (PipelineResponse, Vec<Held>) {
        let (share, mut free) = self.room_of_short();
        // Without a share few answers may fit, and nothing would count the room of the others.
        let expected = if share.is_some() { self.done.len() } else { 0 };
        let mut answers = Vec::with_capacity(expected.min(OPERATIONS_MAX as usize));
        let (mut all_held, mut bytes) = (vec![(None, share)], 0);
        while bytes < FRAME_BYTES {
            let is_first = answers.is_empty();
            let fits = |done: &mut Done| {
                let has_room = done.has_room() || done.length <= free;
                is_first || (has_room && bytes + done.length <= FRAME_BYTES)
            };
            let Some(done) = self.done.pop_front_if(fits) else { break };
            if !done.has_room() {
                free = free.saturating_sub(done.length);
            }
            let Done { answer, length, guard, held, .. } = done;
            // Until now its client could not know that it may use the number again.
            self.ids.remove(&answer.id);
            bytes += length;
            answers.push(answer);
            if held.0.is_some() || held.1.is_some() {
                all_held.push(held);
            }
            drop(guard);
        }
        self.done_bytes -= bytes;
        let earned = std::mem::take(&mut self.earned);
        self.credit.operations += earned.operations;
        self.credit.bytes += earned.bytes;
        self.ending_said = self.ending;
        let credit = (earned != PipelineCredit::default()).then_some(earned);
        (PipelineResponse { answers, credit, ending: self.ending }, all_held)
    }
}

impl Done {
    /// Whether it has a share of the room for unread answers to itself.
    fn has_room(&self) -> bool {
        self.held.1.is_some()
    }
}

/// An operation that has begun.
struct Job {
    calls: Calls,
    stream: Arc<InStream>,
    id: u64,
    credit: u64,
    turn: Option<Arc<Mutex<Turn>>>,
}

impl Job {
    async fn carry_out<R: KvOperation>(
        mut self,
        context: Context,
        request: R,
        answer: fn(R::Response) -> Answer,
    ) -> Done {
        if let Some(turn) = self.turn.take() {
            let value_bytes_max = self.calls.value_bytes_max();
            let largest = request.command().map_or(0, |it| it.response_bytes_max(value_bytes_max));
            let waits = async {
                self.stream.keep_turn(sequencer::take(turn).await);
                if largest > 0 {
                    self.stream.take_room(largest).await;
                }
            };
            if timeout_at(context.deadline, waits).await.is_err() {
                let message = "the write waited behind others of its stream until its time was \
                               up; it was not proposed";
                let failure = retry_after(Failure::of(Reason::Overloaded, message), 100);
                return self.refuse(&context, &request, failure);
            }
        }
        let (result, guard) = self.calls.in_pipeline(context, request).await;
        self.done(result.map_or_else(Answer::Failure, answer), guard)
    }

    fn refuse<R: KvOperation>(&self, context: &Context, request: &R, failure: Failure) -> Done {
        let failure = self.calls.refused_in_pipeline(context, request, failure);
        self.done(Answer::Failure(failure), None)
    }

    /// The answer, with the room that it holds.
    fn done(&self, answer: Answer, guard: Option<Arc<CallGuard>>) -> Done {
        let mut answer = PipelineAnswer { id: self.id, result: Some(answer) };
        let mut length = answer.encoded_len();
        let mut share = None;
        if length > TINY_BYTES
            && let Some(all) = self.calls.answers()
        {
            share = HeldAnswer::take(&all, length as u64);
            if share.is_none() {
                all.refused();
                answer.result = answer.result.map(without_values);
                length = answer.encoded_len();
            }
        }
        let room = self.stream.room_of_answer(length);
        Done { answer, length, credit: self.credit, guard, held: (room, share) }
    }
}

fn of_no_kind() -> Failure {
    let message = "the operation is of no kind that this version knows";
    Failure { field: "operations.operation".to_owned(), ..Failure::of(Reason::BadRequest, message) }
}

/// An answer for which there is no room: a read is refused, a write keeps its values back.
fn without_values(mut answer: Answer) -> Answer {
    macro_rules! omit {
        ($($method:ident: $_function:ident($request:ident) -> $_response:ident;)+) => {
            match &mut answer {
                $(Answer::$method(response) => v1::$request::omit_values(response),)+
                Answer::Get(_) => return Answer::Failure(over_response_budget()),
                Answer::Failure(_) => {}
            }
        };
    }
    quorate_proto::methods!(pipelined_writes => omit);
    answer
}

fn over_response_budget() -> Failure {
    let message = "this node holds too many bytes of unread answers for this one; the limit is a \
                   share of --memory; retry later";
    Subject::Read.report(retry_after(Failure::of(Reason::Overloaded, message), 100))
}

fn too_large(bytes: usize) -> Failure {
    let message = format!(
        "the operations of the frame are {bytes} bytes long; the limit is {REQUEST_BYTES_MAX} bytes"
    );
    over_limit(Reason::TooLarge, "operations", message, REQUEST_BYTES_MAX)
}

fn beyond_credit() -> Failure {
    let message = "the operation was sent beyond the credit of its stream; wait for more";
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
