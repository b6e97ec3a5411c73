//! GET, PUT, PATCH and DELETE of one key.

use bytes::Bytes;
use quorate_proto::v1::condition::Expect;
use quorate_proto::v1::{
    Condition, DeleteRequest, ExpireRequest, Feature, GetRequest, Outcome, PutRequest, PutResponse,
    Reason, WriteSession,
};
use serde_json::json;
use tonic::codegen::http::{Response, StatusCode};

use crate::backend::Backend;
use crate::conditions::Conditions;
use crate::error::HttpError;
use crate::query::Query;
use crate::response::{json_response, set, set_etag, set_guarantee, whole};

const ATTEMPTS_MAX: u64 = 16;

/// What a request does to its key.
#[derive(Clone, PartialEq)]
pub(crate) enum KeyWrite {
    Put(Bytes),
    Expire,
    Delete,
}

/// Converts the response to another write of one key.
macro_rules! as_put {
    ($response:expr) => {{
        let it = $response;
        PutResponse {
            applied: it.applied,
            found: it.found,
            revision: it.revision,
            replayed: it.replayed,
            receipt: it.receipt,
            token: it.token,
            ..Default::default()
        }
    }};
}

/// A request for one key.
pub(crate) struct KeyRequest<'a> {
    pub backend: &'a dyn Backend,
    pub key: Bytes,
    pub query: &'a Query,
    pub conditions: Conditions,
}

impl KeyRequest<'_> {
    pub async fn get(self) -> Result<Response<Bytes>, HttpError> {
        let Self { backend, key, query, conditions } = self;
        let request = GetRequest {
            key,
            keyspace: query.keyspace(),
            read: Some(query.read_options()?),
            ..Default::default()
        };
        let read = backend.unary(&request).await?;
        let failed = |error: HttpError| error.with_outcome(Outcome::Unspecified).response();
        let mut response = if !read.found {
            failed(HttpError::not_found("the key does not exist"))
        } else if !conditions.if_match_holds(read.revision) {
            failed(HttpError::precondition(read.revision))
        } else if !conditions.hold(read.revision) {
            with_status(Response::default(), StatusCode::NOT_MODIFIED)
        } else {
            whole("application/octet-stream", read.value)
        };
        let headers = response.headers_mut();
        set_etag(headers, read.revision);
        set_guarantee(headers, read.receipt.as_slice(), read.token.as_ref());
        if read.expires_at_ms != 0 {
            headers.insert("quorate-expires-ms", read.expires_at_ms.into());
        }
        Ok(response)
    }

    /// Writes the key.
    pub async fn write(
        self,
        write: KeyWrite,
        keyed: Option<WriteSession>,
    ) -> Result<Response<Bytes>, HttpError> {
        let expect = self.conditions.of_write();
        let is_list = matches!(expect, Some(Expect::RevisionIn(_) | Expect::RevisionNotIn(_)));
        // The idempotency key may have been used for this write before the cluster was upgraded.
        let is_revision_list_refused = |error: &HttpError| {
            is_list && matches!(error.failure.reason(), Reason::NotOffered | Reason::SequenceReused)
        };
        let written = match self.attempt(write.clone(), expect, keyed.clone()).await {
            Err(error) if is_revision_list_refused(&error) => {
                self.guess(&write, keyed.as_ref()).await?
            }
            written => written?,
        };
        let PutResponse { applied, found, revision, replayed, receipt, token, .. } = written;
        // Without a key, the condition may be false because an earlier copy was applied.
        let outcome =
            if keyed.is_some() { Outcome::NotApplied } else { Outcome::AttemptNotApplied };
        let success = json_response(&json!({ "revision": revision.to_string(), "found": found }));
        let mut response = match applied {
            true if !found && write == KeyWrite::Expire => {
                HttpError::not_found("the key does not exist").response()
            }
            true if !found && write != KeyWrite::Delete => {
                with_status(success, StatusCode::CREATED)
            }
            true => success,
            false => HttpError::precondition(revision).with_outcome(outcome).response(),
        };
        if replayed {
            set(response.headers_mut(), "quorate-replayed", "true");
        }
        if write != KeyWrite::Delete || !applied {
            set_etag(response.headers_mut(), revision);
        }
        set_guarantee(response.headers_mut(), receipt.as_slice(), token.as_ref());
        Ok(response)
    }

    /// Writes the key below cluster version 8, where a write can expect only one revision.
    ///
    /// If it finds another for which the conditions also hold, as with `If-Match: *`, it is
    /// repeated with that one. With an idempotency key, each attempt has its own sequence, so a
    /// repeated request retraces the attempts of the first.
    async fn guess(
        &self,
        write: &KeyWrite,
        keyed: Option<&WriteSession>,
    ) -> Result<PutResponse, HttpError> {
        let (mut expected, advice) = match keyed {
            Some(_) => (self.conditions.distinct_guess(), " with a new Idempotency-Key"),
            None => (self.conditions.first_guess(), ""),
        };
        for sequence in 0..ATTEMPTS_MAX {
            let session = keyed.map(|it| WriteSession { sequence, ..it.clone() });
            let expect = Some(Expect::Revision(expected));
            let written = self.attempt(write.clone(), expect, session).await?;
            if written.applied || !self.conditions.hold(written.revision) {
                return Ok(written);
            }
            expected = written.revision;
        }
        let message =
            format!("the key changed during each of {ATTEMPTS_MAX} attempts; retry{advice}");
        Err(HttpError::new(Reason::Contended, message))
    }

    async fn attempt(
        &self,
        write: KeyWrite,
        expect: Option<Expect>,
        session: Option<WriteSession>,
    ) -> Result<PutResponse, HttpError> {
        let (key, keyspace) = (self.key.clone(), self.query.keyspace());
        let condition = expect.map(|it| Condition { expect: Some(it) });
        let keep_ttl = self.query.flag("keep_ttl")?;
        match write {
            KeyWrite::Put(value) => {
                let ttl = self.query.duration("ttl")?;
                let features = [ttl.map(|_| Feature::Ttl), keep_ttl.then_some(Feature::Expire)];
                let request = PutRequest {
                    key,
                    value,
                    keyspace,
                    condition,
                    session,
                    ttl,
                    keep_ttl,
                    required_features: features.into_iter().flatten().map(|it| it as u32).collect(),
                    ..Default::default()
                };
                Ok(self.backend.unary(&request).await?)
            }
            KeyWrite::Expire => {
                let ttl = match &self.query.bytes("ttl")[..] {
                    b"" => {
                        return Err(HttpError::invalid(
                            "ttl",
                            "PATCH needs ttl=DURATION or ttl=never",
                        ));
                    }
                    b"never" => None,
                    _ => self.query.duration("ttl")?,
                };
                let request = ExpireRequest {
                    key,
                    keyspace,
                    condition,
                    session,
                    ttl,
                    keep_ttl,
                    ..Default::default()
                };
                Ok(as_put!(self.backend.unary(&request).await?))
            }
            KeyWrite::Delete => {
                let request =
                    DeleteRequest { key, keyspace, condition, session, ..Default::default() };
                Ok(as_put!(self.backend.unary(&request).await?))
            }
        }
    }
}

fn with_status(mut response: Response<Bytes>, status: StatusCode) -> Response<Bytes> {
    *response.status_mut() = status;
    response
}
