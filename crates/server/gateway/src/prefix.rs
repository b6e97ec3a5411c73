//! Deletes the keys with a prefix: in one transaction if they fit, and otherwise in a series.

use bytes::Bytes;
use futures::TryStreamExt;
use quorate_proto::v1::batch_operation::Action;
use quorate_proto::v1::{
    BatchOperation, CommitRequest, DeleteAction, Outcome, Program, Reason, ScanRequest,
    TxnOperation, TxnRange, txn_operation, txn_result,
};
use serde_json::json;
use tonic::codegen::http::Response;

use crate::backend::Backend;
use crate::error::HttpError;
use crate::query::Query;
use crate::response::json_response;

/// The limits on the keys of one transaction in a series.
const PART_KEYS: u64 = 1_000;
const PART_BYTES: usize = 512 << 10;

struct Deletion<'a> {
    backend: &'a dyn Backend,
    keyspace: String,
    deleted: u64,
}

pub(crate) async fn delete(
    backend: &dyn Backend,
    query: &Query,
) -> Result<Response<Bytes>, HttpError> {
    // An unset variable in a script would otherwise delete everything, or in another keyspace.
    if query.bytes("prefix").is_empty() {
        let message =
            "the prefix is empty; to delete every key, use `kvctl -k KEYSPACE del --prefix ''`";
        return Err(HttpError::invalid("prefix", message));
    }
    if query.is_blank("keyspace") {
        let message = "the keyspace is empty; for the default one, omit it or use keyspace=default";
        return Err(HttpError::invalid("keyspace", message));
    }
    if query.bytes("confirm") != "true" {
        let message = "this would delete every key with the prefix; add confirm=true to do that";
        return Err(HttpError::invalid("confirm", message));
    }
    let (start, end) = query.range();
    let mut deletion = Deletion { backend, keyspace: query.keyspace(), deleted: 0 };
    match (deletion.run(TxnRange { start, end }).await, deletion.deleted) {
        (Ok(()), deleted) => Ok(json_response(&json!({ "deleted": deleted.to_string() }))),
        (Err(error), 0) if error.failure.outcome() != Outcome::Unspecified => Err(error),
        // A scan has failed, which has no outcome.
        (Err(error), 0) => Err(error.with_outcome(Outcome::AttemptNotApplied)),
        (Err(mut error), deleted) => {
            error.failure.message = format!(
                "at least {deleted} keys were deleted, and a repeat deletes the rest: {}",
                error.failure.message
            );
            Err(error.with_outcome(Outcome::Unknown))
        }
    }
}

impl Deletion<'_> {
    async fn run(&mut self, range: TxnRange) -> Result<(), HttpError> {
        // Even if it is too large, this checks the rights to the whole range before any key is
        // deleted, and names the range in the audit log.
        let whole = self.commit(vec![txn_operation::Kind::DeleteRange(range.clone())]).await;
        if !whole.as_ref().is_err_and(needs_parts) {
            return whole;
        }
        let mut scan = ScanRequest {
            start: range.start,
            end: range.end,
            keys_only: true,
            keyspace: self.keyspace.clone(),
            page_size: PART_KEYS,
            ..Default::default()
        };
        loop {
            let (mut responses, mut keys) = (self.backend.stream(&scan).await?, Vec::new());
            scan.page_token = Bytes::new();
            while let Some(response) = responses.try_next().await? {
                keys.extend(response.rows.into_iter().map(|row| row.key));
                scan.page_token = response.next_page_token;
            }
            self.delete_keys(&keys).await?;
            if scan.page_token.is_empty() {
                return Ok(());
            }
        }
    }

    async fn delete_keys(&mut self, mut keys: &[Bytes]) -> Result<(), HttpError> {
        let mut count = PART_BYTES / keys.iter().map(Bytes::len).fold(1, usize::max);
        while !keys.is_empty() {
            count = count.min(keys.len());
            let steps = Vec::from_iter(keys[..count].iter().map(delete_step));
            match self.commit(steps).await {
                Ok(()) => keys = &keys[count..],
                // The deleted values count towards a transaction's limits.
                Err(error) if error.failure.reason() == Reason::TooLarge && count > 1 => count /= 2,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn commit(&mut self, steps: Vec<txn_operation::Kind>) -> Result<(), HttpError> {
        let then = steps.into_iter().map(|kind| TxnOperation { kind: Some(kind) }).collect();
        let request = CommitRequest {
            program: Some(Program { then, ..Default::default() }),
            keyspace: self.keyspace.clone(),
            ..Default::default()
        };
        let response = self.backend.unary(&request).await?;
        for result in response.result.unwrap_or_default().results {
            self.deleted += match result.kind {
                Some(txn_result::Kind::DeleteRange(keys)) => keys,
                Some(txn_result::Kind::Key(key)) => u64::from(key.found),
                _ => 0,
            };
        }
        Ok(())
    }
}

/// Whether a refused range delete can succeed with named keys.
fn needs_parts(error: &HttpError) -> bool {
    match error.failure.reason() {
        Reason::TooLarge | Reason::NoPartition => true,
        // The keyspace requires the level `all`, and the range spans shards.
        Reason::BadRequest => error.failure.field == "ack",
        _ => false,
    }
}

fn delete_step(key: &Bytes) -> txn_operation::Kind {
    let action = Some(Action::Delete(DeleteAction {}));
    txn_operation::Kind::Key(BatchOperation { key: key.clone(), action, ..Default::default() })
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use futures::future::{BoxFuture, FutureExt, ready};
    use quorate_proto::method::Method;
    use quorate_proto::v1::Failure;
    use tonic::{Code, Status};

    use super::*;
    use crate::backend::Messages;

    /// Fails every call for one reason, and records the methods.
    struct Failing(Reason, Mutex<Vec<Method>>);

    impl Backend for Failing {
        fn call(&self, method: Method, _: Bytes) -> BoxFuture<'_, Result<Messages, Status>> {
            self.1.lock().unwrap().push(method);
            let details = Failure::of(self.0, "scripted").to_details("id");
            ready(Err(Status::with_details(Code::Aborted, "scripted", details))).boxed()
        }
    }

    #[tokio::test]
    async fn only_keys_that_do_not_fit_are_deleted_in_parts() {
        for (reason, methods) in [
            (Reason::Contended, &[Method::Commit][..]),
            (Reason::TooLarge, &[Method::Commit, Method::Scan]),
        ] {
            let backend = Failing(reason, Mutex::default());
            let mut deletion = Deletion { backend: &backend, keyspace: String::new(), deleted: 0 };
            let error = deletion.run(TxnRange::default()).await.unwrap_err();
            assert_eq!((error.failure.reason(), &backend.1.lock().unwrap()[..]), (reason, methods));
        }
    }

    #[test]
    fn a_mandatory_level_is_the_only_bad_request_that_parts_avoid() {
        assert!(needs_parts(&HttpError::invalid("ack", "scripted")));
        assert!(!needs_parts(&HttpError::invalid("program", "scripted")));
    }
}
