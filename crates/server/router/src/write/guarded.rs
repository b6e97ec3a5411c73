//! The program that stands for a write with a lease or a fence, and its response.
//!
//! Such a write is a program even on one shard, so that its retry has the same digest after a split
//! has separated the keys from the lock.

use quorate_proto::v1::{
    BatchOperation, BatchResponse, BatchResult, Program, TxnOperation, txn_operation, txn_result,
};
use quorate_state_machine::TxnResponse;

/// Builds the program. It ends with an empty nested one, by whose cached result a Cancel tells the
/// write from a transaction. The digests of retries depend on this form, so it can never change.
pub(super) fn to_program(operations: Vec<BatchOperation>) -> Program {
    let steps = operations.into_iter().map(txn_operation::Kind::Key);
    let steps = steps.chain([txn_operation::Kind::Nested(Program::default())]);
    let then = steps.map(|kind| TxnOperation { kind: Some(kind) }).collect();
    Program { then, ..Program::default() }
}

/// Returns the response that the write would have had without a program, or `None` if the program
/// was refused or has another form.
pub(super) fn to_response(response: &TxnResponse) -> Option<BatchResponse> {
    let TxnResponse { ref outcome, replayed, index, log_time, .. } = *response;
    let (last, steps) = outcome.result.as_ref()?.results.split_last()?;
    if !matches!(&last.kind, Some(txn_result::Kind::Nested(it)) if it.results.is_empty()) {
        return None;
    }
    let results = steps.iter().map(|step| match &step.kind {
        Some(txn_result::Kind::Key(result)) => Some(with_revisions(result.clone(), index)),
        _ => None,
    });
    let (results, applied) = (results.collect::<Option<_>>()?, outcome.applied);
    let (revision, log_time) = if applied { (index, log_time.0) } else { (0, 0) };
    Some(BatchResponse { applied, results, revision, log_time, replayed, ..Default::default() })
}

/// Two-phase commit reports written keys with revision 0. Here all keys are in the anchor's shard,
/// where the Decide at `index` wrote them.
fn with_revisions(result: BatchResult, index: u64) -> BatchResult {
    if result.revision != 0 || result.log_time == 0 {
        return result;
    }
    let create_revision = if result.found { result.create_revision } else { index };
    BatchResult { revision: index, create_revision, ..result }
}
