//! The lock that guards a write.

use bytes::Bytes;
use quorate_proto::key_action::KeyAction;
use quorate_proto::v1::txn_operation::Kind;
use quorate_proto::v1::{self, BatchOperation, Feature, Program, Reason};

use crate::error::{Error, Result};

/// What a [`Lock`](crate::Lock) tells about itself, beyond its name and fence.
#[derive(Clone, Debug)]
pub(crate) struct Guard {
    pub keyspace: String,
    pub lease_id: u64,
}

impl Guard {
    /// Fails for a write in another keyspace. The node would check the fence against an unrelated
    /// key of the same name.
    pub fn check_keyspace(&self, keyspace: &str) -> Result<()> {
        if self.keyspace == keyspace {
            return Ok(());
        }
        let [other, own] =
            [&self.keyspace, keyspace].map(|name| if name.is_empty() { "default" } else { name });
        let message =
            format!("a lock in keyspace {other:?} cannot guard a write in keyspace {own:?}");
        Err(Error::invalid(Reason::BadRequest, message))
    }
}

/// A write request, which may have a fence.
pub(crate) trait Guarded {
    /// Keeps the key of the request's lock attached to a lease, or fails. Without one, the lock
    /// would outlast its holder.
    fn keep_lease(&mut self, _guard: Option<&Guard>) -> Result<()> {
        Ok(())
    }
}

/// The lock of a request, and the features that the request requires.
struct LockKey<'a> {
    name: &'a Bytes,
    guard: Option<&'a Guard>,
    features: &'a mut Vec<u32>,
    /// Whether an earlier step may have deleted the key, so that an update would create it.
    may_be_deleted: bool,
}

impl LockKey<'_> {
    /// Checks a write that replaces the TTL or lease of `key`. It names the lease even in place of
    /// `keep_ttl`, because an earlier step of a transaction may have deleted the key.
    fn put(
        &mut self,
        key: &Bytes,
        has_ttl: bool,
        lease_id: &mut u64,
        keep_ttl: &mut bool,
    ) -> Result<()> {
        if key != self.name || *lease_id != 0 {
            return Ok(());
        }
        let Some(guard) = self.guard.filter(|_| !has_ttl) else {
            let message = "the write would detach its own lock from the holder's lease; give it \
                           that lease and no TTL";
            return Err(Error::invalid(Reason::BadRequest, message));
        };
        (*lease_id, *keep_ttl) = (guard.lease_id, false);
        if !self.features.contains(&(Feature::Lease as u32)) {
            self.features.push(Feature::Lease as u32);
        }
        Ok(())
    }

    /// Checks a write that keeps the lease of `key` unless it has a TTL.
    fn update(&mut self, key: &Bytes, has_ttl: bool) -> Result<()> {
        if has_ttl { self.put(key, true, &mut 0, &mut false) } else { Ok(()) }
    }

    fn operation(&mut self, operation: &mut BatchOperation) -> Result<()> {
        let Some(action) = operation.action.as_ref().map(KeyAction::from) else { return Ok(()) };
        self.may_be_deleted |= action.may_delete() && operation.key == self.name;
        let has_ttl = operation.ttl.is_some();
        if has_ttl || action.value().is_some() || action.stores_value() && self.may_be_deleted {
            self.put(&operation.key, has_ttl, &mut operation.lease_id, &mut operation.keep_ttl)?;
        }
        Ok(())
    }

    fn program(&mut self, program: &mut Program) -> Result<()> {
        let mut steps = program.then.iter_mut().chain(&mut program.otherwise);
        steps.try_for_each(|step| match &mut step.kind {
            Some(Kind::Key(operation)) => self.operation(operation),
            Some(Kind::Nested(nested)) => self.program(nested),
            Some(Kind::DeleteRange(range)) => {
                self.may_be_deleted |= range.contains(self.name);
                Ok(())
            }
            Some(Kind::Scan(_)) | None => Ok(()),
        })
    }
}

macro_rules! guarded {
    ($($request:ident: |$it:ident, $lock:ident| $check:expr;)+) => {$(
        impl Guarded for v1::$request {
            fn keep_lease(&mut self, guard: Option<&Guard>) -> Result<()> {
                let $it = self;
                if $it.lock.is_empty() {
                    return Ok(());
                }
                let features = &mut $it.required_features;
                let mut $lock = LockKey { name: &$it.lock, guard, features, may_be_deleted: false };
                $check
            }
        }
    )+};
}

guarded! {
    PutRequest: |it, lock| lock.put(&it.key, it.ttl.is_some(), &mut it.lease_id, &mut it.keep_ttl);
    CompareAndSetRequest: |it, lock|
        lock.put(&it.key, it.ttl.is_some(), &mut it.lease_id, &mut it.keep_ttl);
    IncrementRequest: |it, lock| lock.update(&it.key, it.ttl.is_some());
    ExpireRequest: |it, lock| lock.update(&it.key, it.ttl.is_some());
    BatchRequest: |it, lock| it.operations.iter_mut().try_for_each(|it| lock.operation(it));
    CommitRequest: |it, lock| it.program.iter_mut().try_for_each(|it| lock.program(it));
}

impl Guarded for v1::AppendRequest {}

impl Guarded for v1::DeleteRequest {}
