//! The client side of `Kv.Pipeline`, which multiplexes operations over one gRPC stream. It is used
//! by the client library, and by nodes to forward requests.
//!
//! A [`PipelineSender`] sends operations in submission order, batches those that are queued into
//! frames, and stays within the credit that the node grants. If an operation gets no response,
//! [`PipelineError`] says whether the node may have received it.
//!
//! This module neither interprets nor retries operations.

use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use prost::Message;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Extensions, Request, Status, Streaming};

use crate::limits::DECODE_BYTES_MAX;
use crate::v1::kv_client::KvClient;
use crate::v1::{
    PipelineCredit, PipelineOperation, PipelineRequest, PipelineResponse, pipeline_answer,
    pipeline_operation,
};

pub use pipeline_answer::Result as Answer;
pub use pipeline_operation::Operation;

/// The maximum number of operations per frame.
const FRAME_OPERATIONS_MAX: usize = 256;
/// The maximum size of a frame with several operations. A larger operation is sent alone, because a
/// node rejects every operation in an oversized frame.
const FRAME_BYTES: usize = 256 << 10;
/// The largest operation that, with its tag and length, fits a frame that a node decodes. A larger
/// frame would end the stream for all callers.
const OPERATION_BYTES_MAX: usize = DECODE_BYTES_MAX - 5;

/// The capacity of the send queue. Further operations are rejected.
const QUEUE_CAPACITY: usize = 4_096;

/// The reason why an operation got no response.
#[derive(Clone, Debug)]
pub enum PipelineError {
    /// The operation was never sent.
    NotSent(Status),
    /// The operation was sent, but the stream ended before its response.
    Lost(Status),
}

/// A handle to a `Pipeline` stream. The stream closes when all handles are dropped, or when the
/// node ends it.
#[derive(Clone, Debug)]
pub struct PipelineSender {
    waiting: mpsc::Sender<QueuedOperation>,
    /// Why the stream could not be opened. It is set before `waiting` closes.
    rejection: Arc<Mutex<Option<Status>>>,
}

/// A queued operation and the channel for its response.
#[derive(Debug)]
struct QueuedOperation {
    operation: PipelineOperation,
    deadline: Instant,
    sent: Arc<AtomicBool>,
    response: oneshot::Sender<Result<Answer, PipelineError>>,
}

/// The future response to an operation. Dropping it cancels the operation if it has not been sent.
#[derive(Debug)]
pub struct PendingResponse {
    sent: Arc<AtomicBool>,
    response: oneshot::Receiver<Result<Answer, PipelineError>>,
}

impl PipelineSender {
    /// Opens a stream in the background, with `metadata` as its request headers.
    #[must_use]
    pub fn open(client: KvClient<Channel>, metadata: MetadataMap) -> Self {
        let (waiting, jobs) = mpsc::channel(QUEUE_CAPACITY);
        let rejection = Arc::default();
        tokio::spawn(run(client, metadata, jobs, Arc::clone(&rejection)));
        Self { waiting, rejection }
    }

    /// Returns whether the stream accepts operations. It may close at any time.
    #[must_use]
    pub fn is_open(&self) -> bool {
        !self.waiting.is_closed()
    }

    /// Queues an operation. Operations are sent in the order of these calls, with ids assigned by
    /// the stream.
    ///
    /// `deadline` becomes the operation's timeout on the node. The returned future has no timeout.
    pub fn send(&self, operation: PipelineOperation, deadline: Instant) -> PendingResponse {
        let (response, pending) = oneshot::channel();
        let sent = Arc::new(AtomicBool::new(false));
        let job = QueuedOperation { operation, deadline, sent: sent.clone(), response };
        match self.waiting.try_send(job) {
            Ok(()) => {}
            Err(TrySendError::Full(job)) => {
                let message = format!("the send queue is full ({QUEUE_CAPACITY} operations)");
                job.fail(&Status::resource_exhausted(message));
            }
            Err(TrySendError::Closed(job)) => {
                let rejection = self.rejection.lock().unwrap_or_else(PoisonError::into_inner);
                // Without one, dropping the job resolves the future.
                if let Some(status) = &*rejection {
                    job.fail(status);
                }
            }
        }
        PendingResponse { sent, response: pending }
    }
}

impl PendingResponse {
    /// Returns whether the operation has been handed to the connection.
    #[must_use]
    pub fn was_sent(&self) -> bool {
        self.sent.load(Ordering::Acquire)
    }
}

impl Future for PendingResponse {
    type Output = Result<Answer, PipelineError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let response = ready!(Pin::new(&mut self.response).poll(context));
        Poll::Ready(response.unwrap_or_else(|_| {
            let status = Status::unavailable("the pipeline is closed");
            Err(match self.was_sent() {
                true => PipelineError::Lost(status),
                false => PipelineError::NotSent(status),
            })
        }))
    }
}

/// Opens the stream and drives it until it closes.
async fn run(
    mut client: KvClient<Channel>,
    metadata: MetadataMap,
    mut jobs: mpsc::Receiver<QueuedOperation>,
    rejection: Arc<Mutex<Option<Status>>>,
) {
    // Build each frame only when the connection can take it, to batch as much as possible.
    let (frames, outgoing) = mpsc::channel(1);
    let request =
        Request::from_parts(metadata, Extensions::default(), ReceiverStream::new(outgoing));
    match client.pipeline(request).await {
        Ok(answers) => StreamDriver::new(jobs, frames).drive(answers.into_inner()).await,
        Err(status) => {
            *rejection.lock().unwrap_or_else(PoisonError::into_inner) = Some(status.clone());
            jobs.close();
            // Unlike `try_recv`, this waits for an operation that another thread is just queueing.
            while let Some(job) = jobs.recv().await {
                job.fail(&status);
            }
        }
    }
}

impl QueuedOperation {
    /// Fails an operation that was not sent.
    fn fail(self, status: &Status) {
        // The caller may have dropped its future.
        let _ = self.response.send(Err(PipelineError::NotSent(status.clone())));
    }
}

/// The state of an open stream.
struct StreamDriver {
    jobs: mpsc::Receiver<QueuedOperation>,
    /// `None` once the sending half is closed.
    frames: Option<mpsc::Sender<PipelineRequest>>,
    /// Taken from `jobs` and not sent yet.
    waiting: VecDeque<QueuedOperation>,
    in_flight: HashMap<u64, oneshot::Sender<Result<Answer, PipelineError>>>,
    credit: PipelineCredit,
    next_id: u64,
    /// Set once all handles are dropped, or the node has asked to close the stream.
    ending: bool,
}

impl StreamDriver {
    fn new(jobs: mpsc::Receiver<QueuedOperation>, frames: mpsc::Sender<PipelineRequest>) -> Self {
        Self {
            jobs,
            frames: Some(frames),
            waiting: VecDeque::new(),
            in_flight: HashMap::new(),
            credit: PipelineCredit::default(),
            next_id: 1,
            ending: false,
        }
    }

    async fn drive(mut self, mut answers: Streaming<PipelineResponse>) {
        let mut taken = Vec::new();
        let end = loop {
            self.drop_abandoned(Instant::now());
            if self.ending && self.waiting.is_empty() {
                self.frames = None;
                if self.in_flight.is_empty() {
                    break Status::unavailable("the pipeline is closed");
                }
            }
            let has_credit = self.front_fits();
            tokio::select! {
                response = answers.message() => match response {
                    Ok(Some(frame)) => self.receive(frame),
                    Ok(None) => break Status::unavailable("the node closed the pipeline"),
                    Err(status) => break status,
                },
                permit = reserve(self.frames.clone()), if has_credit => match permit {
                    Some(permit) => {
                        let frame = self.frame();
                        permit.send(frame);
                    }
                    None => self.frames = None,
                },
                count = self.jobs.recv_many(&mut taken, FRAME_OPERATIONS_MAX),
                    if !self.ending && self.waiting.len() < FRAME_OPERATIONS_MAX =>
                {
                    self.waiting.extend(taken.drain(..));
                    self.ending = count == 0;
                }
            }
        };
        self.jobs.close();
        while let Ok(job) = self.jobs.try_recv() {
            job.fail(&end);
        }
        self.waiting.drain(..).for_each(|job| job.fail(&end));
        for response in self.in_flight.into_values() {
            // The caller may have dropped its future.
            let _ = response.send(Err(PipelineError::Lost(end.clone())));
        }
    }

    /// Drops cancelled and expired operations from the front of the queue.
    fn drop_abandoned(&mut self, now: Instant) {
        while let Some(job) = self.waiting.front() {
            let late = job.deadline <= now;
            if !late && !job.response.is_closed() {
                return;
            }
            if let Some(job) = self.waiting.pop_front() {
                job.fail(&Status::deadline_exceeded("the operation timed out before it was sent"));
            }
        }
    }

    /// Returns whether there is enough credit for the next queued operation.
    fn front_fits(&self) -> bool {
        let fits = |job: &QueuedOperation| {
            self.has_credit_for(job.operation.encoded_len().min(OPERATION_BYTES_MAX))
        };
        self.frames.is_some() && self.waiting.front().is_some_and(fits)
    }

    fn has_credit_for(&self, bytes: usize) -> bool {
        self.credit.operations > 0 && self.credit.bytes >= bytes as u64
    }

    /// Builds a frame from the queued operations, within the available credit.
    fn frame(&mut self) -> PipelineRequest {
        let now = Instant::now();
        let (mut operations, mut bytes) = (Vec::with_capacity(self.waiting.len()), 0);
        while operations.len() < FRAME_OPERATIONS_MAX {
            self.drop_abandoned(now);
            let Some(mut job) = self.waiting.pop_front() else { break };
            job.operation.id = self.next_id;
            let left = job.deadline.saturating_duration_since(now);
            // 0 would mean the default.
            job.operation.timeout = left.max(Duration::from_nanos(1)).try_into().ok();
            let length = job.operation.encoded_len();
            if length > OPERATION_BYTES_MAX {
                job.fail(&Status::out_of_range(format!(
                    "the operation is {length} bytes long; the limit is {OPERATION_BYTES_MAX} bytes"
                )));
                continue;
            }
            let is_full = !operations.is_empty() && bytes + length > FRAME_BYTES;
            if is_full || !self.has_credit_for(length) {
                self.waiting.push_front(job);
                break;
            }
            self.next_id += 1;
            bytes += length;
            self.credit.operations -= 1;
            self.credit.bytes -= length as u64;
            job.sent.store(true, Ordering::Release);
            self.in_flight.insert(job.operation.id, job.response);
            operations.push(job.operation);
        }
        PipelineRequest { operations, ..PipelineRequest::default() }
    }

    fn receive(&mut self, frame: PipelineResponse) {
        if let Some(more) = frame.credit {
            self.credit.operations = self.credit.operations.saturating_add(more.operations);
            self.credit.bytes = self.credit.bytes.saturating_add(more.bytes);
        }
        for response in frame.answers {
            if let Some(caller) = self.in_flight.remove(&response.id) {
                let result = response.result.ok_or_else(|| {
                    PipelineError::Lost(Status::unknown("the response has no result"))
                });
                // The caller may have dropped its future.
                let _ = caller.send(result);
            }
        }
        if frame.ending && !self.ending {
            self.ending = true;
            self.jobs.close();
            let end = Status::unavailable("the node is closing the pipeline");
            while let Ok(job) = self.jobs.try_recv() {
                job.fail(&end);
            }
            self.waiting.drain(..).for_each(|job| job.fail(&end));
        }
    }
}

/// Waits for capacity to send a frame. Returns `None` if the stream is closed.
async fn reserve<T>(frames: Option<mpsc::Sender<T>>) -> Option<mpsc::OwnedPermit<T>> {
    frames?.reserve_owned().await.ok()
}
