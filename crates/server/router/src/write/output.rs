//! Conversion of the state machine's results to the store's output.

use quorate_proto::failure::IDEMPOTENCY_KEY_FIELD;
use quorate_proto::lane::Lane;
use quorate_proto::method::Method;
use quorate_proto::raft::v1::ProgramRefusal;
use quorate_proto::v1::{
    AckLevel, AppendResponse, BatchResponse, BatchResult, CancelResponse, CancelResult,
    CommitResponse, Failure, Outcome, Reason, Receipt, SessionToken, StoredValue,
};
use quorate_raft::GroupId;
use quorate_state_machine::{
    CommandResponse, LogTime, NotANumber, OperationResult, PreviousValue, ReadValue, Rejection,
    TxnResponse, WriteResult,
};

use super::guarded;
use super::validated::ValidatedWrite;
use crate::outcome::retry_after;

/// The result of a command, whether it was proposed on this node or forwarded.
#[derive(Clone, Debug, PartialEq)]
pub enum WriteOutput {
    /// One result per operation. The top-level revision and log time are 0 if the command was
    /// forwarded as a single-key request, whose response lacks them.
    Operations(BatchResponse),
    /// The key that an append created.
    Append(AppendResponse),
    /// The fate of the write that a Cancel named.
    Cancel(Box<CancelResponse>),
    /// The result of a transaction.
    Commit(Box<CommitResponse>),
    /// Nothing was proposed: this node must coordinate the transaction, as leader of this shard.
    CrossShard(GroupId),
}

impl WriteOutput {
    /// Converts the state machine's result for `write`.
    pub(crate) fn new(
        write: &ValidatedWrite,
        response: CommandResponse,
        token: SessionToken,
        receipt: Receipt,
    ) -> Result<Self, Failure> {
        if write.options.guards.is_some() {
            let (token, receipt) = (Some(token), Some(receipt));
            return Ok(Self::Operations(BatchResponse {
                token,
                receipt,
                ..guarded_batch(response)?
            }));
        }
        if write.program().is_some() {
            return Ok(Self::Commit(Box::new(commit_response(response, token, receipt)?)));
        }
        // A token must not name an index that may never commit.
        let mut token = (receipt.ack() != AckLevel::Leader).then_some(token);
        let (operations, receipt) = (write.operations().len(), Some(receipt));
        let cancel = match (response, operations) {
            (CommandResponse::Completed(result), 1..) => {
                check_shape(&result, write.options.method, operations)?;
                return Ok(match write.destination.lane {
                    Some(lane) => {
                        Self::Append(AppendResponse { token, receipt, ..append(lane, &result)? })
                    }
                    None => Self::Operations(BatchResponse { token, receipt, ..batch(result) }),
                });
            }
            (CommandResponse::Completed(result), 0) => {
                // The sequence may belong to a delete instead, which creates nothing.
                let created = result.results.iter().any(|it| it.create_revision == result.index);
                let lane = write.destination.lane.filter(|_| created);
                let appended_key = lane.map(|lane| lane.key(result.index)).unwrap_or_default();
                CancelResponse { appended_key, ..cancel_completed(result) }
            }
            (CommandResponse::Transaction(response), 0) => {
                token.iter_mut().for_each(|token| add_participants(token, &response));
                cancel_transaction(&response)
            }
            (CommandResponse::Cancelled, 0) => cancel_succeeded(),
            (CommandResponse::Rejected(Rejection::NotANumber(reason)), 0) => {
                cancel_rejected(reason)
            }
            (other, _) => return Err(rejected(other, operations > 1)),
        };
        Ok(Self::Cancel(Box::new(CancelResponse { token, receipt, ..cancel })))
    }

    /// The receipt of a program that was applied.
    pub(crate) fn applied_receipt(&mut self) -> Option<&mut Receipt> {
        match self {
            Self::Operations(response) if response.applied => response.receipt.as_mut(),
            Self::Commit(response) if response.applied => response.receipt.as_mut(),
            _ => None,
        }
    }
}

/// Converts the state machine's result for a write with a lease or fence.
fn guarded_batch(response: CommandResponse) -> Result<BatchResponse, Failure> {
    if let CommandResponse::Transaction(program) = &response {
        if let Some(refusal) = &program.outcome.refusal {
            return Err(refusal.failure());
        }
        if let Some(batch) = guarded::to_response(program) {
            return Ok(batch);
        }
    }
    Err(rejected(response, false))
}

/// Converts the state machine's result for a transaction, on one shard or across shards.
fn commit_response(
    response: CommandResponse,
    mut token: SessionToken,
    receipt: Receipt,
) -> Result<CommitResponse, Failure> {
    let CommandResponse::Transaction(response) = response else {
        return Err(rejected(response, false));
    };
    if let Some(refusal) = &response.outcome.refusal {
        return Err(refusal.failure());
    }
    add_participants(&mut token, &response);
    Ok(CommitResponse {
        applied: response.outcome.applied,
        revision: txn_revision(&response),
        result: response.outcome.result,
        log_time: response.log_time.0,
        replayed: response.replayed,
        receipt: Some(receipt),
        token: Some(token),
    })
}

/// Reads of the other shards must reach the transaction's intents to see its writes.
fn add_participants(token: &mut SessionToken, response: &TxnResponse) {
    // Tokens of the same history always merge.
    let _ = token.merge(&SessionToken { parts: response.prepared.clone(), ..token.clone() });
}

/// Across shards, each key has the revision of its own shard.
fn txn_revision(response: &TxnResponse) -> u64 {
    if response.outcome.applied && response.prepared.is_empty() { response.index } else { 0 }
}

/// Converts an unsuccessful result. If the command has `several` operations, the failure names the
/// one at fault.
pub fn rejected(response: CommandResponse, several: bool) -> Failure {
    let CommandResponse::Rejected(rejection) = response else {
        let message = "the state machine returned the wrong kind of result";
        return Failure::of(Reason::Internal, message);
    };
    match failure(&rejection, several) {
        // Acknowledgements and expiry free space in the session table.
        full if full.reason() == Reason::SessionsFull => retry_after(full, 1_000),
        other => other,
    }
}

/// Converts a rejection. The middleware adds the leader and the map epoch later.
pub(super) fn failure(refusal: &Rejection, several: bool) -> Failure {
    let (field, message) = match refusal {
        Rejection::NotANumber(reason) if several => {
            let field = format!("operations[{}]", reason.operation);
            let message = format!("{field}: {refusal}");
            (field, message)
        }
        Rejection::IdempotencyKeyReused => (IDEMPOTENCY_KEY_FIELD.to_owned(), refusal.to_string()),
        refusal => (String::new(), refusal.to_string()),
    };
    Failure {
        outcome: refusal.outcome() as i32,
        log_time: refusal.log_time().unwrap_or_default().0,
        limit: refusal.limit().unwrap_or_default(),
        field,
        ..Failure::of(refusal.reason(), message)
    }
}

/// Rejects a cached result that cannot belong to the write. That happens if the client reused the
/// sequence for another write with the same content hash.
fn check_shape(result: &WriteResult, method: Method, operations: usize) -> Result<(), Failure> {
    let lacks_number =
        || method == Method::Increment && result.applied && result.results[0].number.is_none();
    if result.results.len() == operations && !lacks_number() {
        return Ok(());
    }
    let message = "this sequence of the session was used by another write";
    let outcome = Outcome::AttemptNotApplied as i32;
    Err(Failure { outcome, ..Failure::of(Reason::SequenceReused, message) })
}

fn stored_value(previous: PreviousValue) -> StoredValue {
    let PreviousValue { value, revision, create_revision, log_time } = previous;
    let value_omitted = value.is_none();
    let value = value.unwrap_or_default();
    StoredValue { value, value_omitted, revision, create_revision, log_time: log_time.0 }
}

fn append(lane: Lane, result: &WriteResult) -> Result<AppendResponse, Failure> {
    let WriteResult { applied, index: revision, log_time: LogTime(log_time), replayed, .. } =
        *result;
    if !applied {
        let message = "the key generated for the append already exists; nothing was written";
        let outcome = Outcome::NotApplied as i32;
        return Err(Failure { outcome, ..Failure::of(Reason::Internal, message) });
    }
    let key = lane.key(revision);
    Ok(AppendResponse { key, revision, log_time, replayed, receipt: None, token: None })
}

fn batch(result: WriteResult) -> BatchResponse {
    let WriteResult { applied, replayed, index, log_time, results } = result;
    let (revision, log_time) = if applied { (index, log_time) } else { (0, LogTime(0)) };
    let results = results.into_iter().map(batch_result).collect();
    let log_time = log_time.0;
    BatchResponse { applied, results, revision, log_time, replayed, receipt: None, token: None }
}

fn batch_result(result: OperationResult) -> BatchResult {
    let (value, value_omitted) = match result.read {
        ReadValue::Value(value) => (value, false),
        ReadValue::Omitted => (Default::default(), true),
        ReadValue::None => (Default::default(), false),
    };
    BatchResult {
        condition_held: result.condition_held,
        found: result.found,
        revision: result.revision,
        create_revision: result.create_revision,
        log_time: result.log_time.0,
        previous: result.previous.map(stored_value),
        number: result.number.unwrap_or_default(),
        value,
        value_omitted,
        expires_at_ms: result.expires_at_ms,
        lease_id: result.lease_id,
    }
}

/// The response to a Cancel that cancelled the sequence, or found it already cancelled.
fn cancel_succeeded() -> CancelResponse {
    CancelResponse { result: CancelResult::Barred as i32, ..CancelResponse::default() }
}

/// The response to a Cancel whose write was permanently rejected.
fn cancel_rejected(reason: NotANumber) -> CancelResponse {
    CancelResponse {
        result: CancelResult::Answered as i32,
        failure: Some(failure(&Rejection::NotANumber(reason), false)),
        ..CancelResponse::default()
    }
}

/// The response to a Cancel whose transaction was already decided. Resending the transaction
/// returns its results.
fn cancel_transaction(response: &TxnResponse) -> CancelResponse {
    let TxnResponse { outcome, log_time, .. } = response;
    let answered = CancelResponse {
        result: CancelResult::Answered as i32,
        applied: outcome.applied,
        succeeded: outcome.result.as_ref().map(|result| result.succeeded),
        revision: txn_revision(response),
        log_time: log_time.0,
        failure: outcome.refusal.as_ref().map(ProgramRefusal::failure),
        ..CancelResponse::default()
    };
    match guarded::to_response(response) {
        Some(batch) => with_results(answered, batch),
        None => answered,
    }
}

/// The response to a Cancel whose write was already decided. For several operations it reports only
/// whether and at which revision they were applied; resending the Batch returns their results.
fn cancel_completed(write_result: WriteResult) -> CancelResponse {
    let WriteResult { applied, log_time, .. } = write_result;
    let answered = CancelResponse {
        result: CancelResult::Answered as i32,
        applied,
        log_time: log_time.0,
        ..CancelResponse::default()
    };
    with_results(answered, batch(write_result))
}

fn with_results(answered: CancelResponse, batch: BatchResponse) -> CancelResponse {
    let BatchResponse { mut results, revision, .. } = batch;
    match (results.len(), results.pop()) {
        (1, Some(result)) => CancelResponse {
            revision: result.revision,
            found: result.found,
            previous: result.previous,
            number: result.number,
            create_revision: result.create_revision,
            ..answered
        },
        _ => CancelResponse { revision, ..answered },
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_state_machine::SessionLimitExceeded;

    use super::*;

    fn result() -> OperationResult {
        OperationResult {
            condition_held: true,
            found: true,
            revision: 9,
            create_revision: 3,
            log_time: LogTime(70),
            previous: Some(PreviousValue {
                value: Some(Bytes::from_static(b"old")),
                revision: 8,
                create_revision: 3,
                log_time: LogTime(60),
            }),
            number: Some(-5),
            read: ReadValue::None,
            expires_at_ms: 80,
            lease_id: 4,
        }
    }

    fn done(applied: bool, results: Vec<OperationResult>) -> WriteResult {
        WriteResult { applied, replayed: true, index: 9, log_time: LogTime(70), results }
    }

    fn old() -> StoredValue {
        StoredValue {
            value: Bytes::from_static(b"old"),
            value_omitted: false,
            revision: 8,
            create_revision: 3,
            log_time: 60,
        }
    }

    #[test]
    fn a_result_carries_all_fields() {
        let expected = BatchResult {
            condition_held: true,
            found: true,
            revision: 9,
            create_revision: 3,
            log_time: 70,
            previous: Some(old()),
            number: -5,
            expires_at_ms: 80,
            lease_id: 4,
            ..BatchResult::default()
        };
        let response = batch(done(true, vec![result()]));
        assert_eq!((response.results, response.replayed), (vec![expected], true));
    }

    #[test]
    fn an_answer_to_another_write_is_never_given() {
        let none = OperationResult { number: None, ..result() };
        let rejections = [
            check_shape(&done(true, vec![result(), result()]), Method::Put, 1),
            check_shape(&done(true, vec![result()]), Method::Batch, 2),
            check_shape(&done(true, vec![]), Method::Increment, 1),
            check_shape(&done(true, vec![none]), Method::Increment, 1),
        ];
        for rejection in rejections {
            let failure = rejection.expect_err("it is the answer to another write");
            assert_eq!(failure.reason(), Reason::SequenceReused);
            assert_eq!(failure.outcome(), Outcome::AttemptNotApplied);
        }
        let one = done(true, vec![result()]);
        assert_eq!(check_shape(&one, Method::Increment, 1), Ok(()));
    }

    #[test]
    fn a_batch_that_was_not_applied_has_no_revision() {
        let get = OperationResult { read: ReadValue::Value(Bytes::from_static(b"v")), ..result() };
        let omitted =
            OperationResult { read: ReadValue::Omitted, condition_held: false, ..result() };
        let applied = batch(done(true, vec![get.clone(), omitted.clone()]));
        assert_eq!((applied.revision, applied.log_time), (9, 70));
        assert_eq!(
            (&applied.results[0].value[..], applied.results[0].value_omitted),
            (&b"v"[..], false)
        );
        assert_eq!(
            (&applied.results[1].value[..], applied.results[1].value_omitted),
            (&b""[..], true)
        );
        assert!(applied.results[0].condition_held && !applied.results[1].condition_held);
        let failed = batch(done(false, vec![get]));
        assert_eq!((failed.applied, failed.revision, failed.log_time), (false, 0, 0));
        assert_eq!(failed.results[0].revision, 9);
    }

    #[test]
    fn an_append_that_was_not_applied_returns_no_key() {
        let failure = append(Lane(1), &done(false, vec![result()])).unwrap_err();
        assert_eq!((failure.reason(), failure.outcome()), (Reason::Internal, Outcome::NotApplied));
    }

    #[test]
    fn a_value_left_out_is_said_to_be() {
        let previous = Some(PreviousValue {
            value: None,
            revision: 8,
            create_revision: 3,
            log_time: LogTime(60),
        });
        let put = batch(done(true, vec![OperationResult { previous, ..result() }]));

        assert_eq!(
            put.results[0].previous,
            Some(StoredValue { value: Bytes::new(), value_omitted: true, ..old() })
        );
    }

    #[test]
    fn a_cancel_is_barred_or_tells_the_answer() {
        assert_eq!(cancel_succeeded().result(), CancelResult::Barred);
        let single = cancel_completed(done(true, vec![result()]));
        assert_eq!(single.result(), CancelResult::Answered);
        assert_eq!((single.applied, single.found, single.revision), (true, true, 9));
        assert_eq!((single.number, single.create_revision, single.previous), (-5, 3, Some(old())));
        let batch = cancel_completed(done(true, vec![result(), result()]));
        assert_eq!((batch.applied, batch.found, batch.revision), (true, false, 9));
        assert_eq!(cancel_completed(done(false, vec![result(), result()])).revision, 0);
    }

    #[test]
    fn a_cancelled_write_that_was_refused_tells_why() {
        let response = cancel_rejected(NotANumber { operation: 0, overflow: false });
        assert_eq!((response.result(), response.applied), (CancelResult::Answered, false));
        assert_eq!(response.failure.expect("why").reason(), Reason::NotANumber);
    }

    #[test]
    fn a_refusal_becomes_the_row_of_the_error_table() {
        let log_time = LogTime(5);
        let rows = [
            (
                Rejection::WrongShard { detail: "x".to_owned() },
                Reason::WrongShard,
                Outcome::NotApplied,
            ),
            (
                Rejection::SessionExpired { log_time },
                Reason::SessionExpired,
                Outcome::AttemptNotApplied,
            ),
            (
                Rejection::SessionFromFuture { log_time },
                Reason::SessionFromFuture,
                Outcome::NotApplied,
            ),
            (
                Rejection::SequencePast { sequence: 1, answered_below: 2 },
                Reason::SequencePast,
                Outcome::AttemptNotApplied,
            ),
            (
                Rejection::SessionEnded { sequence: 1 },
                Reason::SequencePast,
                Outcome::AttemptNotApplied,
            ),
            (
                Rejection::SequenceCancelled { sequence: 1 },
                Reason::SequencePast,
                Outcome::NotApplied,
            ),
            (
                Rejection::SequenceReused { sequence: 1 },
                Reason::SequenceReused,
                Outcome::AttemptNotApplied,
            ),
            (
                Rejection::SessionsFull(SessionLimitExceeded::Session { sequences: 5 }),
                Reason::SessionsFull,
                Outcome::NotApplied,
            ),
            (
                Rejection::SessionsFull(SessionLimitExceeded::Table { bytes: 5 }),
                Reason::SessionsFull,
                Outcome::NotApplied,
            ),
            (
                Rejection::SessionsFull(SessionLimitExceeded::ClientQuota { own: 6, free: 5 }),
                Reason::SessionsFull,
                Outcome::NotApplied,
            ),
            (
                Rejection::NotANumber(NotANumber { operation: 1, overflow: true }),
                Reason::NotANumber,
                Outcome::NotApplied,
            ),
        ];
        for (refusal, reason, outcome) in rows {
            let failure = failure(&refusal, false);
            assert_eq!((failure.reason(), failure.outcome()), (reason, outcome), "{refusal}");
            assert_eq!(failure.code, reason.code() as i32);
            assert_eq!(failure.message, refusal.to_string());
            let expected = if refusal.log_time().is_some() { 5 } else { 0 };
            assert_eq!(failure.log_time, expected, "{refusal}");
            let expected = if failure.reason() == Reason::SessionsFull { 5 } else { 0 };
            assert_eq!(failure.limit, expected, "{refusal}");
        }
        let second = Rejection::NotANumber(NotANumber { operation: 1, overflow: false });
        let failure = failure(&second, true);
        assert_eq!(failure.field, "operations[1]");
        assert_eq!(
            failure.message,
            "operations[1]: the value is not a decimal signed 64-bit number"
        );
    }
}
