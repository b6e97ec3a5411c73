//! Reads, writes and validates histories.

use std::collections::HashMap;
use std::error::Error;
use std::fmt;
use std::io::{self, BufRead, Write};

use serde::Deserialize;

use crate::attribution::EntryMatcher;
use crate::entries::Log;
use crate::event::{Connectivity, Event, FEWER_VOTERS, Fault, FaultState, Header, VERSION};
use crate::operation::{NEVER, Operation, Outcome};
use crate::request::Request;

/// The client operations and faults of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History {
    /// The run's metadata.
    pub header: Header,
    /// The operations, in invocation order.
    pub operations: Vec<Operation>,
    /// The faults, ordered by time.
    pub faults: Vec<Fault>,
    /// The changes of connectivity, ordered by time.
    pub connectivity: Vec<Connectivity>,
    /// Whether a truncated last line was ignored, for example after the recorder was killed. The
    /// operation that it would have completed is indeterminate.
    pub is_truncated: bool,
    /// The committed log passed to [`History::resolve`].
    pub(crate) log: Log,
}

/// An error in a history or entries file.
#[derive(Debug)]
pub struct ReadError {
    /// The line number, starting at 1.
    pub line: usize,
    /// The cause.
    pub what: String,
}

impl Error for ReadError {}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.what)
    }
}

/// The part of the header that is common to all format versions.
#[derive(Deserialize)]
struct AnyVersion {
    quorate_history: u32,
}

fn header(line: &[u8]) -> Result<Header, String> {
    let version = serde_json::from_slice::<AnyVersion>(line).map_err(|error| {
        format!("a history begins with {{\"quorate_history\":{VERSION},…}}: {error}")
    })?;
    match version.quorate_history {
        VERSION => serde_json::from_slice(line).map_err(|error| error.to_string()),
        other => Err(format!("this is version {other} of the format; only {VERSION} is known")),
    }
}

impl History {
    /// A history without operations.
    #[must_use]
    pub fn new(header: Header) -> History {
        History {
            header,
            operations: Vec::new(),
            faults: Vec::new(),
            connectivity: Vec::new(),
            is_truncated: false,
            log: Log::default(),
        }
    }

    /// Parses a history. Ignores a [truncated](History::is_truncated) last line.
    ///
    /// # Errors
    /// Fails on the first line that is malformed or inconsistent with earlier lines.
    pub fn read(mut lines: impl BufRead) -> Result<History, ReadError> {
        let mut reader: Option<HistoryBuilder> = None;
        let mut line = Vec::new();
        for number in 1.. {
            let wrong = |what: String| ReadError { line: number, what };
            line.clear();
            let length = lines.read_until(b'\n', &mut line).map_err(|e| wrong(e.to_string()))?;
            let whole = line.strip_suffix(b"\n");
            let text = whole.unwrap_or(&line);
            match &mut reader {
                _ if length == 0 => break,
                None => reader = Some(HistoryBuilder::new(header(text).map_err(wrong)?)),
                Some(reader) => match serde_json::from_slice(text) {
                    Ok(event) => reader.add(event).map_err(wrong)?,
                    Err(_) if whole.is_none() => reader.history.is_truncated = true,
                    Err(error) => return Err(wrong(error.to_string())),
                },
            }
        }
        let empty = || ReadError { line: 1, what: "the file is empty".into() };
        reader.map(|reader| reader.history).ok_or_else(empty)
    }

    /// Builds a history from events in time order.
    ///
    /// # Errors
    /// Fails on the first inconsistent event, giving the line that it would have in a file.
    pub fn of(
        header: Header,
        events: impl IntoIterator<Item = Event>,
    ) -> Result<History, ReadError> {
        let mut reader = HistoryBuilder::new(header);
        for (event, line) in events.into_iter().zip(2..) {
            reader.add(event).map_err(|what| ReadError { line, what })?;
        }
        Ok(reader.history)
    }

    /// Adds the committed log, as printed by `kvnode inspect --entries` for any number of nodes.
    /// Sets the [`Decision`](crate::Decision) of indeterminate writes, and returns how many were
    /// resolved. Responses are unchanged; [`check`](crate::check) compares them with the log.
    ///
    /// A write missing from the log was not applied, unless the log was compacted past its
    /// invocation. An applied delete may have been a no-op, since its entry does not record whether
    /// the key existed.
    ///
    /// # Errors
    /// Fails on the first malformed line.
    pub fn resolve(&mut self, entries: impl BufRead) -> Result<usize, ReadError> {
        let log = Log::read(entries);
        self.log = log.map_err(|(line, what)| ReadError { line, what })?;
        if self.header.etcd {
            // The summaries of its entries name no keys.
            return Ok(0);
        }
        let decisions = EntryMatcher::of(&self.header, &self.operations, &self.log).decisions();
        for (number, decision) in &decisions {
            self.operations[*number].decision = Some(*decision);
        }
        Ok(decisions.len())
    }

    /// Returns the separation of the nodes, if one is known for the whole of an operation.
    pub(crate) fn separation_during(&self, operation: &Operation) -> Option<&Connectivity> {
        let changes = &self.connectivity;
        let last = changes[..changes.partition_point(|change| change.at <= operation.ended)].last();
        last.filter(|last| last.at < operation.begun && !last.sides.is_empty())
    }

    /// Returns the start of the recovery of shards that overlaps an operation, if there is one.
    pub(crate) fn recovery_during(&self, operation: &Operation) -> Option<u64> {
        let marks = |state| {
            let marks =
                self.faults.iter().filter(move |it| it.state == state && it.kind == FEWER_VOTERS);
            marks.map(|it| it.at)
        };
        let mut spans = marks(FaultState::Installed).zip(marks(FaultState::Undone).chain([NEVER]));
        spans.find(|(from, to)| *from <= operation.ended && operation.begun <= *to).map(|it| it.0)
    }

    /// Returns the events in time order.
    #[must_use]
    pub fn events(&self) -> Vec<Event> {
        let mut events: Vec<Event> = self.faults.iter().cloned().map(Event::Fault).collect();
        events.extend(self.connectivity.iter().cloned().map(Event::Connectivity));
        for Operation { process, begun, ended, request, outcome, write, .. } in &self.operations {
            let (process, at, write) = (*process, *ended, write.clone());
            events.push(Event::Invoke { at: *begun, process, request: request.clone() });
            events.extend(match outcome.clone() {
                _ if at == NEVER => None,
                Outcome::Ok(answer) => Some(Event::Ok { at, process, answer, write }),
                Outcome::Fail(reason) => Some(Event::Fail { at, process, reason }),
                Outcome::Info(reason) => Some(Event::Info { at, process, reason, write }),
            });
        }
        // The sort is stable, which keeps each process's events in order on equal timestamps.
        events.sort_by_key(Event::at);
        events
    }

    /// Writes the history as JSON lines.
    ///
    /// # Errors
    /// Fails if writing fails.
    pub fn write(&self, mut out: impl Write) -> io::Result<()> {
        write_line(&mut out, &self.header)?;
        self.events().iter().try_for_each(|event| write_line(&mut out, event))
    }
}

pub(crate) fn write_line(out: &mut impl Write, line: &impl serde::Serialize) -> io::Result<()> {
    serde_json::to_writer(&mut *out, line)?;
    out.write_all(b"\n")
}

/// Builds a history by pairing invocations with completions.
struct HistoryBuilder {
    history: History,
    /// Each process's operation in flight.
    pending: HashMap<u64, usize>,
    now: u64,
}

impl HistoryBuilder {
    fn new(header: Header) -> HistoryBuilder {
        HistoryBuilder { history: History::new(header), pending: HashMap::new(), now: 0 }
    }

    fn add(&mut self, event: Event) -> Result<(), String> {
        let at = event.at();
        if at < self.now {
            return Err(format!("the time goes back from {} to {at}", self.now));
        }
        self.now = at;
        match event {
            Event::Invoke { process, request, .. } => self.begin(process, request),
            Event::Ok { process, answer, write, .. } => {
                self.end(process, Outcome::Ok(answer), write)
            }
            Event::Fail { process, reason, .. } => self.end(process, Outcome::Fail(reason), None),
            Event::Info { process, reason, write, .. } => {
                self.end(process, Outcome::Info(reason), write)
            }
            Event::Connectivity(change) => {
                self.history.connectivity.push(change);
                Ok(())
            }
            Event::Fault(fault) => {
                self.history.faults.push(fault);
                Ok(())
            }
        }
    }

    fn begin(&mut self, process: u64, mut request: Request) -> Result<(), String> {
        request.steps.shrink_to_fit();
        let Request { steps, scan, append, flush, transaction, crdt, call, .. } = &request;
        // A transaction may combine steps with a scan.
        let only_scans = scan.is_some() && (transaction.is_none() || steps.is_empty());
        let kinds = [
            !steps.is_empty(),
            only_scans,
            append.is_some(),
            *flush,
            crdt.is_some(),
            call.is_some(),
        ];
        if kinds.into_iter().filter(|is_set| *is_set).count() != 1 {
            return Err("a request has one of steps, scan, append, flush, crdt and call".into());
        }
        if self.pending.insert(process, self.history.operations.len()).is_some() {
            return Err(format!("process {process} begins before its last operation has ended"));
        }
        self.history.operations.push(Operation {
            process,
            begun: self.now,
            ended: NEVER,
            request,
            outcome: Outcome::Info("its end was not recorded".into()),
            write: None,
            decision: None,
        });
        Ok(())
    }

    fn end(
        &mut self,
        process: u64,
        mut outcome: Outcome,
        write: Option<String>,
    ) -> Result<(), String> {
        // Spare capacity from parsing would dominate the memory of a long history.
        if let Outcome::Ok(answer) = &mut outcome {
            answer.parts.shrink_to_fit();
            answer.parts.iter_mut().for_each(|part| part.rows.shrink_to_fit());
        }
        let Some(number) = self.pending.remove(&process) else {
            return Err(format!("process {process} ends an operation that it has not begun"));
        };
        let operation = &mut self.history.operations[number];
        (operation.ended, operation.outcome, operation.write) = (self.now, outcome, write);
        Ok(())
    }
}
