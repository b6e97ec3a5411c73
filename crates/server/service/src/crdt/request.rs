//! A request of the Crdt service, with what its authorization needs from the cluster map.

use bytes::Bytes;
use quorate_auth::{RequiredPermission, RequiredPermissions};
use quorate_proto::limits::{CRDT_PAGE_BYTES, REQUEST_BYTES_MAX};
use quorate_proto::method::{Method, MethodRequest};
use quorate_proto::v1::crdt_change::Action;
use quorate_proto::v1::{CrdtType, Failure, MapKeyspace, Reason, Right, UpdateRequest};
use quorate_router::outcome::OutcomeScope;
use quorate_router::validate::over_limit;

use crate::middleware::{Middleware, RequestInfo};

#[derive(Clone)]
pub(super) struct CrdtRequest<R> {
    message: R,
    bytes: usize,
    serves_unconfirmed: bool,
    /// The key of a subtraction from a bounded counter, whose success reveals the value.
    revealed_key: Option<Bytes>,
}

impl<R: MethodRequest + RequiredPermissions> CrdtRequest<R> {
    /// `subtracted_from` is the key of the request's subtraction, if it has one.
    pub fn new(middleware: &Middleware, message: R, subtracted_from: Option<Bytes>) -> Self {
        let map = middleware.map();
        let keyspace = map.as_ref().and_then(|map| map.proto().keyspace_named(message.keyspace()));
        // An unknown keyspace may turn out to be bounded once the map is synced.
        let may_be_bounded =
            keyspace.is_none_or(|it| it.is_dropping() || it.crdt_type() == CrdtType::Bounded);
        Self {
            bytes: message.encoded_len(),
            serves_unconfirmed: keyspace.is_some_and(MapKeyspace::serves_unconfirmed),
            revealed_key: subtracted_from.filter(|_| may_be_bounded),
            message,
        }
    }

    /// Returns the message, unless it is too large.
    pub fn into_message(self) -> Result<R, Failure> {
        let Self { message, bytes, .. } = self;
        if bytes <= REQUEST_BYTES_MAX {
            return Ok(message);
        }
        let text =
            format!("the request is {bytes} bytes long; the limit is {REQUEST_BYTES_MAX} bytes");
        Err(over_limit(Reason::TooLarge, "", text, REQUEST_BYTES_MAX))
    }
}

/// The key of an update, if it subtracts.
pub(super) fn subtracted_from(update: &UpdateRequest) -> Option<Bytes> {
    let mut actions = update.changes.iter().map(|change| &change.action);
    actions.any(|action| matches!(action, Some(Action::Increment(..0)))).then(|| update.key.clone())
}

impl<R: MethodRequest + RequiredPermissions> RequestInfo for CrdtRequest<R> {
    fn method(&self) -> Method {
        <R as MethodRequest>::METHOD
    }

    fn outcome_scope(&self) -> OutcomeScope {
        OutcomeScope::of_method(self.method())
    }

    fn reserved_bytes(&self) -> u64 {
        // A listing holds its page while it waits for further shards.
        let page = if self.method() == Method::ListKeys { CRDT_PAGE_BYTES } else { 0 };
        self.bytes.max(page) as u64
    }

    fn charged_bytes(&self) -> usize {
        self.bytes
    }

    fn required_features(&self) -> &[u32] {
        MethodRequest::required_features(&self.message)
    }

    fn permissions(&self) -> &dyn RequiredPermissions {
        self
    }
}

impl<R: RequiredPermissions> RequiredPermissions for CrdtRequest<R> {
    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        self.message.for_each_permission(each);
        if let Some(key) = &self.revealed_key {
            each(RequiredPermission::Key(Right::Read, key));
        }
    }

    fn keyspace(&self) -> &str {
        self.message.keyspace()
    }

    fn is_long_lived(&self) -> bool {
        self.message.is_long_lived()
    }

    fn serves_unconfirmed(&self) -> bool {
        self.serves_unconfirmed
    }
}
