//! Records a history as it happens. All timestamps come from this module.

use std::io::{self, Write};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use crate::event::{Connectivity, Event, Fault, FaultState, Header};
use crate::history::write_line;
use crate::request::Request;
use crate::response::Response;

/// A thread-safe history recorder.
///
/// ```
/// use quorate_checker::{Response, Header, History, Recorder, Row, Step};
///
/// let mut file = Vec::new();
/// let recorder = Recorder::new(&mut file, &Header::new("register").about("seed", &7))?;
/// let call = recorder.invoke(0, Step::put("a", 5));
/// // Here the client writes 5 to the key, and receives a response.
/// call.ok(Response::new(None, vec![Row::at("a", 17)]), None);
/// recorder.finish()?;
///
/// let history = History::read(&file[..])?;
/// assert_eq!(history.operations.len(), 1);
/// # Ok::<_, Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Recorder<W: Write> {
    start: Instant,
    state: Mutex<State<W>>,
}

#[derive(Debug)]
struct State<W> {
    out: W,
    /// The first error of the writer; after it nothing is written.
    error: Option<io::Error>,
}

impl<W: Write> Recorder<W> {
    /// Starts recording. Wrap a file in a `BufWriter`.
    ///
    /// # Errors
    /// Fails if the header cannot be written.
    pub fn new(mut out: W, header: &Header) -> io::Result<Recorder<W>> {
        write_line(&mut out, header)?;
        let state = Mutex::new(State { out, error: None });
        Ok(Recorder { start: Instant::now(), state })
    }

    fn state(&self) -> MutexGuard<'_, State<W>> {
        // A panic leaves at worst a partial line, which the reader reports.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes an event. The clock is read under the lock, so that lines are in time order.
    fn write(&self, event: impl FnOnce(u64) -> Event) {
        let mut state = self.state();
        let event = event(self.start.elapsed().as_nanos() as u64);
        if state.error.is_none() {
            state.error = write_line(&mut state.out, &event).err();
        }
    }

    /// Records an invocation. Call it just before sending the request. Concurrent requests need
    /// different process numbers.
    pub fn invoke(&self, process: u64, request: impl Into<Request>) -> Pending<'_, W> {
        let request = request.into();
        self.write(|at| Event::Invoke { at, process, request });
        Pending { recorder: self, process, ended: false }
    }

    /// Records a fault event. `restarts` lists the nodes that it terminated.
    pub fn fault(&self, kind: &str, target: &str, state: FaultState, restarts: &[u64]) {
        let (kind, target, restarts) = (kind.to_owned(), target.to_owned(), restarts.to_vec());
        self.write(|at| Event::Fault(Fault { at, kind, target, state, restarts }));
    }

    /// Records the [`Connectivity`]. Call it after separating the sides, and again without sides
    /// before reconnecting them.
    pub fn connectivity(&self, sides: Vec<Vec<u64>>) {
        self.write(|at| Event::Connectivity(Connectivity { at, sides }));
    }

    /// Flushes the history and returns the writer.
    ///
    /// # Errors
    /// Returns the first write error, after which nothing was recorded.
    pub fn finish(self) -> io::Result<W> {
        let mut state = self.state.into_inner().unwrap_or_else(PoisonError::into_inner);
        match state.error {
            Some(error) => Err(error),
            None => state.out.flush().map(|()| state.out),
        }
    }
}

/// An operation in flight. Dropping it, as on cancellation, records an unknown outcome.
#[derive(Debug)]
#[must_use = "dropping it records an unknown outcome"]
pub struct Pending<'a, W: Write> {
    recorder: &'a Recorder<W>,
    process: u64,
    ended: bool,
}

impl<W: Write> Pending<'_, W> {
    fn end(&mut self, event: impl FnOnce(u64, u64) -> Event) {
        if !std::mem::replace(&mut self.ended, true) {
            self.recorder.write(|at| event(at, self.process));
        }
    }

    /// Records a response. `write` is `SESSION/SEQUENCE`, with the session in hexadecimal.
    pub fn ok(mut self, answer: Response, write: Option<String>) {
        self.end(|at, process| Event::Ok { at, process, answer, write });
    }

    /// Records that the request was definitely not applied.
    pub fn fail(mut self, reason: impl Into<String>) {
        self.end(|at, process| Event::Fail { at, process, reason: reason.into() });
    }

    /// Records an unknown outcome.
    pub fn info(mut self, reason: impl Into<String>, write: Option<String>) {
        self.end(|at, process| Event::Info { at, process, reason: reason.into(), write });
    }
}

impl<W: Write> Drop for Pending<'_, W> {
    fn drop(&mut self) {
        let reason = "given up".to_owned();
        self.end(|at, process| Event::Info { at, process, reason, write: None });
    }
}
