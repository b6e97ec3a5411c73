//! The checks of client requests that need no state.

use bytes::Bytes;
use quorate_proto::v1::{
    CrdtChange, CrdtType, Failure, ListKeysRequest, ReadRequest, Reason, Threshold, UpdateRequest,
    crdt_change::Action, threshold::Predicate,
};

use crate::dot::{Dot, dots_from_proto};
use crate::error::{at_most, invalid};
use crate::limits::{
    CHANGES_MAX, KEY_BYTES_MAX, LISTED_ENTRIES_MAX, MEMBER_BYTES_MAX, PAGE_MAX, UPDATE_BYTES_MAX,
    VALUE_BYTES_MAX,
};
use crate::schema::{Schema, has_members, has_siblings, is_counter, wrong_kind};
use crate::token::Scope;
use crate::update::Effect;

/// The changes of a valid update request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Changes {
    key: Bytes,
    /// Sorted by member.
    pub(crate) changes: Vec<Change>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub member: Bytes,
    pub context: Option<Vec<Dot>>,
    /// A write has no time yet.
    pub effect: Effect,
}

impl Changes {
    /// Checks a request. Its bytes are copied, so that a journal does not keep its buffer alive.
    ///
    /// # Errors
    /// The request is malformed, exceeds a limit, does not suit the type, or has a bad context.
    pub fn parse(schema: Schema, request: &UpdateRequest) -> Result<Self, Failure> {
        let UpdateRequest { key, changes, .. } = request;
        check_key(key)?;
        at_most(Reason::TooLarge, "changes", changes.len(), CHANGES_MAX, "elements")?;
        let changes = changes.iter().map(|change| Change::parse(schema, key, change));
        let mut changes = changes.collect::<Result<Vec<_>, _>>()?;
        let bytes = changes.iter().map(|it| it.member.len() + it.effect.value_bytes()).sum();
        at_most(Reason::TooLarge, "changes", bytes, UPDATE_BYTES_MAX, "bytes")?;
        changes.sort_by(|a, b| a.member.cmp(&b.member));
        let problem = match &changes[..] {
            [] => "the update has no changes",
            [first, _, ..] if first.member.is_empty() => "a change to the whole key must be alone",
            all if !all.is_sorted_by(|a, b| a.member < b.member) => "a member is changed twice",
            _ => return Ok(Self { key: Bytes::copy_from_slice(key), changes }),
        };
        Err(invalid(Reason::BadRequest, "changes", problem))
    }

    /// Returns the key.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// Returns the updates that a replica must have before it prepares these changes.
    #[must_use]
    pub fn context_dots(&self) -> Vec<Dot> {
        self.changes.iter().flat_map(|it| it.context.iter().flatten().copied()).collect()
    }

    /// Returns whether every change is a remove.
    #[must_use]
    pub fn only_removes(&self) -> bool {
        self.changes.iter().all(|it| it.effect == Effect::None)
    }
}

impl Change {
    fn parse(schema: Schema, key: &[u8], change: &CrdtChange) -> Result<Self, Failure> {
        let CrdtChange { member, context, action } = change;
        let effect = effect_of(schema.crdt_type, action.as_ref())?;
        at_most(Reason::TooLarge, "put", effect.value_bytes(), VALUE_BYTES_MAX, "bytes")?;
        check_member(schema.crdt_type, "member", member)?;
        if has_members(schema.crdt_type) && member.is_empty() && effect != Effect::None {
            return Err(invalid(Reason::BadRequest, "member", "the member or field is empty"));
        }
        let context = (!context.is_empty()).then(|| parse_context(schema, key, member, context));
        Ok(Self { member: Bytes::copy_from_slice(member), context: context.transpose()?, effect })
    }
}

fn effect_of(crdt_type: CrdtType, action: Option<&Action>) -> Result<Effect, Failure> {
    use CrdtType::{Bounded, Counter, GrowCounter, GrowSet, Lww, Map, Register, Set};
    let lacks = |what| Err(wrong_kind(crdt_type, "changes", what));
    let write = |value| Ok(Effect::Write { time: 0, value: Bytes::copy_from_slice(value) });
    match (action, crdt_type) {
        (None | Some(Action::Add(false) | Action::Remove(false)), _) => {
            Err(invalid(Reason::BadRequest, "changes", "a change has no action"))
        }
        (Some(Action::Increment(..0)), GrowCounter) => lacks("decrements"),
        (Some(Action::Increment(amount)), Counter | GrowCounter) => Ok(Effect::Count(*amount)),
        (Some(Action::Increment(amount)), Bounded) => Ok(Effect::Escrow(*amount)),
        (Some(Action::Increment(_)), _) => lacks("increment"),
        (Some(Action::Add(_)), Set) => write(&[]),
        (Some(Action::Add(_)), GrowSet) => Ok(Effect::Insert),
        (Some(Action::Add(_)), _) => lacks("add"),
        (Some(Action::Put(value)), Register | Lww | Map) => write(value),
        (Some(Action::Put(_)), _) => lacks("put"),
        (Some(Action::Remove(_)), Set | Register | Lww | Map) => Ok(Effect::None),
        (Some(Action::Remove(_)), _) => lacks("remove"),
    }
}

fn parse_context(
    schema: Schema,
    key: &[u8],
    member: &[u8],
    context: &[u8],
) -> Result<Vec<Dot>, Failure> {
    let bad = |message| invalid(Reason::BadContext, "context", message);
    if !has_siblings(schema.crdt_type) {
        return Err(bad("counters and grow-only sets take no context"));
    }
    // A read's context is bound to its member, and an update's to the whole key.
    let decode = |member| Scope::context(schema.keyspace, key, member).decode(context);
    let token = decode(member).or_else(|| decode(&[])).ok_or_else(|| {
        bad("the context is malformed, or belongs to another keyspace, key or member; read again")
    })?;
    Ok(dots_from_proto(&token.dots))
}

/// Checks the length of a key.
pub fn check_key(key: &[u8]) -> Result<(), Failure> {
    if key.is_empty() {
        return Err(invalid(Reason::BadKey, "key", "the key is empty"));
    }
    at_most(Reason::BadKey, "key", key.len(), KEY_BYTES_MAX, "bytes")
}

/// Checks the key, members and limit of a read.
pub fn check_read(crdt_type: CrdtType, request: &ReadRequest) -> Result<(), Failure> {
    check_key(&request.key)?;
    check_member(crdt_type, "member", &request.member)?;
    check_member(crdt_type, "after_member", &request.after_member)?;
    if !request.member.is_empty() && !request.after_member.is_empty() {
        let message = "set at most one of `member` and `after_member`";
        return Err(invalid(Reason::BadRequest, "after_member", message));
    }
    at_most(Reason::TooLarge, "limit", request.limit as usize, PAGE_MAX, "entries")
}

/// Checks the bounds and limits of a listing.
pub fn check_list(request: &ListKeysRequest) -> Result<(), Failure> {
    // A bound can be the successor of a longest key.
    at_most(Reason::BadKey, "start", request.start.len(), KEY_BYTES_MAX + 1, "bytes")?;
    at_most(Reason::BadKey, "end", request.end.len(), KEY_BYTES_MAX + 1, "bytes")?;
    at_most(Reason::TooLarge, "entries", request.entries as usize, LISTED_ENTRIES_MAX, "per key")?;
    at_most(Reason::TooLarge, "limit", request.limit as usize, PAGE_MAX, "keys")
}

/// Checks that a threshold has a meaning for the type. It may still need a sealed key.
pub fn check_threshold(crdt_type: CrdtType, threshold: &Threshold) -> Result<(), Failure> {
    predicate_of(crdt_type, threshold).map(drop)
}

pub(crate) fn predicate_of(
    crdt_type: CrdtType,
    threshold: &Threshold,
) -> Result<&Predicate, Failure> {
    let bad = |message| invalid(Reason::BadRequest, "threshold", message);
    let predicate = threshold.predicate.as_ref().ok_or_else(|| bad("the threshold is empty"))?;
    match predicate {
        Predicate::ValueAtLeast(_) | Predicate::IncrementsAtLeast(_) if !is_counter(crdt_type) => {
            Err(wrong_kind(crdt_type, "threshold", "thresholds on a number"))
        }
        Predicate::HasMember(_) | Predicate::MembersAtLeast(_) if !has_members(crdt_type) => {
            Err(wrong_kind(crdt_type, "threshold", "thresholds on members"))
        }
        Predicate::HasMember(member) if member.is_empty() => Err(bad("the member is empty")),
        Predicate::HasMember(it) => check_member(crdt_type, "has_member", it).map(|()| predicate),
        _ => Ok(predicate),
    }
}

fn check_member(crdt_type: CrdtType, field: &str, member: &[u8]) -> Result<(), Failure> {
    if !member.is_empty() && !has_members(crdt_type) {
        return Err(wrong_kind(crdt_type, field, "members or fields"));
    }
    at_most(Reason::TooLarge, field, member.len(), MEMBER_BYTES_MAX, "bytes")
}
