//! Executes requests with the Rust client library.

use bytes::Bytes;
use quorate_checker::{Action, Level, Part, Request, Response, Row, Scan, Step};
use quorate_client::api::batch_operation::Action as Operation;
use quorate_client::api::{
    AckLevel, BatchOperation, CancelResponse, CancelResult, CommitResponse, DeleteAction,
    GetAction, GetResponse, IncrementAction, Outcome, PutAction, Receipt,
};
use quorate_client::{Client, Error, WriteId, WriteIdSlot};
use tonic::transport::Channel;

use super::convert::{
    WriteResponse, condition, max_staleness, of_append, of_batch, of_read, of_write, receipt,
    wire_ack, wire_level,
};
use super::interactive::{self, Abort};
use super::pages::{self, PageReader};
use super::program::{self, Lists, Rows};
use super::{APPENDS_MAX, Completion};
use crate::values;

/// The row limit of a multi-page scan.
const JOINED_ROWS: u64 = 4 * pages::ROWS;

/// The native client of one process.
pub(crate) struct Native {
    client: Client,
    /// Reads single pages, which the client library does not expose.
    pages: PageReader,
    /// The key of the previous read.
    last: Option<String>,
    /// Whether to resolve an unknown outcome by cancelling the write.
    cancels: bool,
    /// The keys and receipts of the early writes since the last successful flush.
    unflushed: Vec<(String, Receipt)>,
}

/// Adds a condition to a write and requests the previous value.
macro_rules! on_condition {
    ($call:expr, $condition:expr) => {
        match $condition {
            Some(condition) => $call.condition(condition).return_previous(),
            None => $call,
        }
    };
}

fn ended(answer: Result<Response, String>) -> Completion {
    answer.map_or_else(Completion::Malformed, Completion::Ok)
}

fn of_error(error: &Error) -> Completion {
    let reason = error.detail().reason_name().to_owned();
    match error {
        Error::Unknown { write, .. } => {
            Completion::Info(reason, write.as_ref().map(WriteId::to_string))
        }
        Error::NotApplied(_) | Error::Refused(_) | Error::Invalid(_) => Completion::Fail(reason),
    }
}

impl Native {
    pub(crate) fn new(client: Client, nodes: Vec<Channel>, cancels: bool) -> Native {
        Native { pages: PageReader::new(nodes), client, last: None, cancels, unflushed: Vec::new() }
    }

    pub(crate) async fn execute(&mut self, request: &Request) -> Completion {
        match &request.scan {
            _ if request.transaction.is_some() => return self.transact(request).await,
            Some(scan) if scan.joined => return self.scan(scan, request.level).await,
            Some(scan) => return self.pages.read(&self.client, scan, request.level).await,
            None => {}
        }
        if request.flush {
            return self.flush().await;
        }
        let ack = wire_ack(request);
        if let Some(value) = request.append {
            return match self.client.append(values::of_appended(value)).ack(ack).await {
                Ok(appended) => Completion::Ok(of_append(&appended)),
                Err(error) => self.resolve(&[], &error).await,
            };
        }
        let appends = |step: &Step| matches!(step.action, Action::Append(_));
        match &request.steps[..] {
            [step] if step.action == Action::Get && step.expect.is_none() => {
                match self.read(step, request).await {
                    Ok(got) => ended(of_read(&step.key, &got)),
                    Err(error) => of_error(&error),
                }
            }
            steps if steps.iter().any(appends) => self.extend_lists(steps, ack).await,
            [step] if step.action != Action::Get => self.write(step, ack).await,
            steps => self.batch(steps, steps.iter().map(operation).collect(), ack).await,
        }
    }

    /// Reads a key. Every second read is a `MultiGet` that includes the previous key.
    async fn read(&mut self, step: &Step, request: &Request) -> Result<GetResponse, Error> {
        let (key, level) = (step.key.clone(), wire_level(request.level));
        let most = max_staleness(request);
        match self.last.take() {
            Some(last) => {
                let mut both = self.client.multi_get([last, key]).level(level);
                if let Some(most) = most {
                    both = both.max_staleness(most);
                }
                both.await.into_iter().next_back().expect("each key has a result")
            }
            None => {
                self.last = Some(key.clone());
                let mut get = self.client.get(key).level(level);
                if let Some(most) = most {
                    get = get.max_staleness(most);
                }
                get.await
            }
        }
    }

    /// Scans several pages, which the client library joins.
    async fn scan(&self, scan: &Scan, level: Level) -> Completion {
        let (start, end) = pages::range(scan);
        let call = self.client.scan().level(wire_level(level)).start(start).end(end);
        let mut rows = call.page_size(pages::ROWS).limit(JOINED_ROWS).rows();
        let mut scanned = Part::default();
        loop {
            match rows.next().await {
                Ok(Some(row)) => match pages::row(&row) {
                    Ok(row) => scanned.rows.push(row),
                    Err(reason) => return Completion::Malformed(reason),
                },
                Ok(None) => break,
                Err(error) => return of_error(&error),
            }
        }
        let more = scanned.rows.len() as u64 == JOINED_ROWS;
        // Receipts are per page and shard, so they cannot be attributed to rows.
        let receipts = rows.receipts().iter().map(receipt);
        let receipts = receipts.map(|of_page| Part { receipt: Some(of_page), rows: Vec::new() });
        let parts = receipts.chain([scanned]).collect();
        Completion::Ok(Response { more, parts, ..Response::default() })
    }

    async fn write(&mut self, step: &Step, ack: AckLevel) -> Completion {
        let (client, key, expect) = (&self.client, step.key.clone(), condition(step));
        let written: Result<WriteResponse, Error> = match step.action {
            // Equivalent to a conditional put; alternate to cover both methods.
            Action::Put(value) if expect.is_some() && value % 2 == 0 => {
                let swap = client.compare_and_set(key, values::of_number(&step.key, value));
                on_condition!(swap, expect).ack(ack).await.map(Into::into)
            }
            Action::Put(value) => {
                let put = client.put(key, values::of_number(&step.key, value));
                on_condition!(put, expect).ack(ack).await.map(Into::into)
            }
            Action::Delete => {
                on_condition!(client.delete(key), expect).ack(ack).await.map(Into::into)
            }
            Action::Add(by) => {
                on_condition!(client.increment(key, by), expect).ack(ack).await.map(Into::into)
            }
            Action::Get | Action::Append(_) => unreachable!("handled by `execute`"),
        };
        match written {
            Ok(written) => {
                if let Some(receipt) = written.early_receipt() {
                    self.unflushed.push((step.key.clone(), receipt.clone()));
                }
                ended(of_write(step, &written))
            }
            Err(error) => self.resolve(std::slice::from_ref(step), &error).await,
        }
    }

    async fn flush(&mut self) -> Completion {
        let report = match self.client.flush().await {
            Ok(report) => report,
            Err(error) => return of_error(&error),
        };
        let kept = self.unflushed.drain(..).filter(|(_, receipt)| !report.may_have_lost(receipt));
        let confirmed = kept.map(|(key, _)| key).collect();
        Completion::Ok(Response { confirmed, ..Response::default() })
    }

    async fn batch(
        &self,
        steps: &[Step],
        operations: Vec<BatchOperation>,
        ack: AckLevel,
    ) -> Completion {
        let batch = self.client.batch().ack(ack);
        let batch = operations.into_iter().fold(batch, quorate_client::Batch::operation);
        match batch.await {
            Ok(done) => ended(of_batch(steps, &done)),
            Err(error) => self.resolve(steps, &error).await,
        }
    }

    /// Appends by reading the lists and writing them back if they are unchanged.
    async fn extend_lists(&self, steps: &[Step], ack: AckLevel) -> Completion {
        for _ in 0..APPENDS_MAX {
            let lists = self.client.multi_get(steps.iter().map(|step| step.key.clone())).await;
            let mut operations = Vec::new();
            for (step, got) in steps.iter().zip(lists) {
                let got = match got {
                    Ok(got) => got,
                    Err(error) => return Completion::Fail(error.detail().reason_name().to_owned()),
                };
                let mut operation = operation(step);
                if let Action::Append(value) = step.action {
                    let list =
                        if got.found { values::content(&got.value) } else { Ok(None.into()) };
                    let list = match list {
                        Ok(list) => list,
                        Err(reason) => return Completion::Malformed(reason),
                    };
                    let list = [list.elements(), &[value]].concat();
                    let value = values::of_list(&list).into();
                    operation.action = Some(Operation::Put(PutAction { value }));
                    let same = Step::get("").on(quorate_checker::Expect::Revision(got.revision));
                    operation.condition = condition(&same);
                }
                operations.push(operation);
            }
            let end = self.batch(steps, operations, ack).await;
            if !matches!(&end, Completion::Ok(answer) if !answer.applied) {
                return end;
            }
        }
        Completion::Fail("every attempt conflicted".into())
    }

    /// Sends a one-shot transaction that expects these lists.
    pub(super) async fn commit(&self, request: &Request, lists: &Lists) -> Completion {
        let program = program::build(request, lists);
        let anchor = program.anchor();
        match self.client.commit(program).ack(wire_ack(request)).await {
            Ok(done) => ended(program::response(request, lists, &done)),
            Err(error) => self.resolve_commit(request, anchor, &error).await,
        }
    }

    /// Runs an interactive transaction.
    async fn transact(&self, request: &Request) -> Completion {
        let (slot, body) = (WriteIdSlot::default(), request.clone());
        let call = self.client.transact(move |it| interactive::attempt(it, body.clone()));
        match call.ack(wire_ack(request)).note_write_id(&slot).await {
            Ok(done) => Completion::Ok(done.value.committed(request, &done.response)),
            Err(Abort::Malformed(reason)) => Completion::Malformed(reason),
            Err(Abort::Client(error)) => {
                self.resolve_commit(request, slot.anchor().unwrap_or_default(), &error).await
            }
        }
    }

    /// Classifies a failed transaction.
    async fn resolve_commit(&self, request: &Request, anchor: Bytes, error: &Error) -> Completion {
        let CancelResponse { applied, succeeded, revision, log_time, .. } =
            match self.cancel(anchor, error).await {
                Ok(settled) => settled,
                Err(end) => return end,
            };
        if !applied || succeeded != Some(true) {
            return Completion::Fail("a compare was false".into());
        }
        let done = CommitResponse { revision, log_time, replayed: true, ..Default::default() };
        Completion::Ok(Rows::default().committed(request, &done))
    }

    /// Cancels a write of unknown outcome if so configured, and returns its original response.
    /// Without one, returns how the write completed.
    async fn cancel(&self, key: Bytes, error: &Error) -> Result<CancelResponse, Completion> {
        let settled = match error {
            Error::Unknown { write: Some(write), .. } if self.cancels => {
                self.client.cancel(key, write).await.map_err(|_| of_error(error))?
            }
            _ => return Err(of_error(error)),
        };
        if settled.result() == CancelResult::Barred {
            return Err(match error.detail().outcome {
                Outcome::Applied => {
                    Completion::Malformed("reported as applied, then barred".into())
                }
                _ => Completion::Fail("barred".into()),
            });
        }
        match &settled.failure {
            Some(failure) => Err(Completion::Fail(failure.reason().name().to_owned())),
            None => Ok(settled),
        }
    }

    /// Classifies a failed write. An append to a lane has no steps.
    async fn resolve(&self, steps: &[Step], error: &Error) -> Completion {
        let key = steps.first().map(|step| step.key.clone()).unwrap_or_default();
        let settled = match self.cancel(key.into(), error).await {
            Ok(settled) => settled,
            Err(end) => return end,
        };
        let [step] = steps else {
            let writes = steps.iter().filter(|step| settled.applied && step.action != Action::Get);
            let appended = String::from_utf8_lossy(&settled.appended_key);
            let keys = writes.map(|step| &*step.key).chain(steps.is_empty().then_some(&*appended));
            let rows = keys.map(|key| Row::at(key, settled.revision)).collect();
            let answer = Response::new(settled.receipt.as_ref().map(receipt), rows);
            let answer = Response { replayed: true, ..answer };
            return Completion::Ok(if settled.applied { answer } else { answer.refused() });
        };
        ended(of_write(step, &settled.into()))
    }
}

/// Converts a step to a batch operation.
fn operation(step: &Step) -> BatchOperation {
    let action = match step.action {
        Action::Get => Operation::Get(GetAction {}),
        Action::Put(value) => {
            Operation::Put(PutAction { value: values::of_number(&step.key, value).into() })
        }
        Action::Delete => Operation::Delete(DeleteAction {}),
        Action::Add(delta) => Operation::Increment(IncrementAction { delta }),
        // The caller fills in the new list.
        Action::Append(_) => Operation::Put(PutAction::default()),
    };
    BatchOperation {
        key: step.key.clone().into(),
        condition: condition(step),
        action: Some(action),
        ..BatchOperation::default()
    }
}
