//! The `Update` request.

use bytes::Bytes;
use quorate_proto::v1::crdt_change::Action;
use quorate_proto::v1::{CrdtChange, UpdateRequest, UpdateResponse};

use super::builder::{Replicas, builder, explain_method, seen_method};
use super::handle::Crdt;

impl Crdt {
    /// Starts an update of up to 256 distinct members or fields, which become visible together.
    pub fn update(&self, key: impl Into<Bytes>) -> Update {
        Update::new(self, UpdateRequest { key: key.into(), ..Default::default() })
    }

    /// Adds a number, which may be negative, to a counter.
    pub fn increment(&self, key: impl Into<Bytes>, by: i64) -> Update {
        self.update(key).increment(by)
    }

    /// Adds a member to a set.
    pub fn add(&self, key: impl Into<Bytes>, member: impl Into<Bytes>) -> Update {
        self.update(key).add(member)
    }

    /// Removes a member from a set, or a field from a map.
    pub fn remove(&self, key: impl Into<Bytes>, member: impl Into<Bytes>) -> Update {
        self.update(key).remove(member)
    }

    /// Writes a register; see [`Update::put`].
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Update {
        self.update(key).put(value)
    }

    /// Writes a field of a map.
    pub fn put_field(
        &self,
        key: impl Into<Bytes>,
        field: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Update {
        self.update(key).put_field(field, value)
    }

    /// Removes the content of a key; see [`Update::clear`].
    pub fn clear(&self, key: impl Into<Bytes>) -> Update {
        self.update(key).clear()
    }
}

builder! {
    /// A request to change one key, created by [`Crdt::update`] and its shorthands.
    Update(UpdateRequest) -> UpdateResponse
}

impl Update {
    /// Adds a number, which may be negative, to a counter.
    pub fn increment(self, by: i64) -> Self {
        self.action(Bytes::new(), Action::Increment(by))
    }

    /// Adds a member to a set.
    #[expect(clippy::should_implement_trait, reason = "it is the name of the set operation")]
    pub fn add(self, member: impl Into<Bytes>) -> Self {
        self.action(member.into(), Action::Add(true))
    }

    /// Removes a member from a set, or a field from a map. An empty member is invalid.
    pub fn remove(self, member: impl Into<Bytes>) -> Self {
        let member = member.into();
        // On the wire, an empty member means all members. Nodes reject `false`.
        let action = Action::Remove(!member.is_empty());
        self.action(member, action)
    }

    /// Writes a register. Without a [context](Self::context), a multi-value register keeps its
    /// other values as siblings.
    pub fn put(self, value: impl Into<Bytes>) -> Self {
        self.action(Bytes::new(), Action::Put(value.into()))
    }

    /// Writes a field of a map.
    pub fn put_field(self, field: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.action(field.into(), Action::Put(value.into()))
    }

    /// Removes a register's values, or all members or fields that the replica has, at most 256.
    pub fn clear(self) -> Self {
        self.action(Bytes::new(), Action::Remove(true))
    }

    /// Adds any change.
    pub fn change(mut self, change: CrdtChange) -> Self {
        self.request.changes.push(change);
        self
    }

    /// Makes the preceding change replace exactly the values that came with `context`. Without a
    /// preceding change, the request is invalid.
    pub fn context(mut self, context: impl Into<Bytes>) -> Self {
        let last = self.request.changes.pop().unwrap_or_default();
        self.change(CrdtChange { context: context.into(), ..last })
    }

    /// Waits until this many replicas have synced the update. The default is one. With too few, the
    /// error is [`Error::Unknown`](crate::Error::Unknown) with the outcome `Applied`.
    pub fn copies(mut self, copies: impl Into<Replicas>) -> Self {
        self.request.copies = Some(copies.into().into());
        self
    }

    seen_method!();
    explain_method!(Update);

    fn action(self, member: Bytes, action: Action) -> Self {
        self.change(CrdtChange { member, context: Bytes::new(), action: Some(action) })
    }
}
