//! GET, PUT and DELETE of one key.

use bytes::Bytes;
use quorate_proto::v1::condition::Expect;
use quorate_proto::v1::{
    Condition, DeleteRequest, DeleteResponse, Feature, GetRequest, Outcome, PutRequest,
    PutResponse, Reason,
};
use serde_json::json;
use tonic::codegen::http::{Response, StatusCode};

use crate::backend::Backend;
use crate::conditions::Conditions;
use crate::error::HttpError;
use crate::query::Query;
use crate::response::{json_response, set_etag, set_guarantee, whole};

const ATTEMPTS_MAX: usize = 16;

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

    /// Writes the key, or deletes it if there is no value.
    ///
    /// A write can expect only one revision. If it finds another for which the conditions also
    /// hold, as with `If-Match: *`, it is repeated with that one.
    pub async fn write(self, value: Option<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let mut expected = (!self.conditions.is_empty()).then(|| self.conditions.first_guess());
        for _ in 0..ATTEMPTS_MAX {
            let PutResponse { applied, found, revision, receipt, token, .. } =
                self.attempt(value.clone(), expected).await?;
            if !applied && self.conditions.hold(revision) {
                expected = Some(revision);
                continue;
            }
            let success =
                json_response(&json!({ "revision": revision.to_string(), "found": found }));
            let mut response = match applied {
                true if value.is_some() && !found => with_status(success, StatusCode::CREATED),
                true => success,
                false => HttpError::precondition(revision).response(),
            };
            if value.is_some() || !applied {
                set_etag(response.headers_mut(), revision);
            }
            set_guarantee(response.headers_mut(), receipt.as_slice(), token.as_ref());
            return Ok(response);
        }
        let message = format!("the key changed during each of {ATTEMPTS_MAX} attempts; retry");
        Err(HttpError::new(Reason::Contended, message))
    }

    async fn attempt(
        &self,
        value: Option<Bytes>,
        expected: Option<u64>,
    ) -> Result<PutResponse, HttpError> {
        let (key, keyspace) = (self.key.clone(), self.query.keyspace());
        let condition = expected.map(|it| Condition { expect: Some(Expect::Revision(it)) });
        let Some(value) = value else {
            let request = DeleteRequest { key, keyspace, condition, ..Default::default() };
            let DeleteResponse { applied, found, revision, receipt, token, .. } =
                self.backend.unary(&request).await?;
            return Ok(PutResponse {
                applied,
                found,
                revision,
                receipt,
                token,
                ..Default::default()
            });
        };
        let ttl = self.query.duration("ttl")?;
        let required_features = ttl.iter().map(|_| Feature::Ttl as u32).collect();
        let request = PutRequest {
            key,
            value,
            keyspace,
            condition,
            ttl,
            required_features,
            ..Default::default()
        };
        Ok(self.backend.unary(&request).await?)
    }
}

fn with_status(mut response: Response<Bytes>, status: StatusCode) -> Response<Bytes> {
    *response.status_mut() = status;
    response
}
