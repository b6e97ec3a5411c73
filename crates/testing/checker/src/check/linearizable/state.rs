//! The sequential model of one key.

use crate::access::{Access, Effect};
use crate::step::{Action, Expect};
use crate::value::{Content, Value};

/// The state of one key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Model {
    /// Never hidden.
    pub(super) content: Content,
    /// The revision of the last write if `exact`, and otherwise an exclusive lower bound.
    pub(super) revision: u64,
    exact: bool,
}

impl Model {
    /// The key before any write.
    pub(super) const ABSENT: Model = Model { content: Content::Absent, revision: 0, exact: true };

    /// Returns the state after an operation, or `None` if its result is illegal in this state.
    pub(super) fn after(&self, access: &Access) -> Option<Model> {
        let mut next = self.clone();
        if access.effect == Effect::Observed {
            next.show(access)?;
            if let (Some(expect), Some(held)) = (access.expect, access.held)
                && next.meets(expect).is_some_and(|meets| meets != held)
            {
                return None;
            }
            return Some(next);
        }
        if let Some(expect) = access.expect {
            match (next.meets(expect), expect) {
                (Some(false), _) => return None,
                (None, Expect::Revision(revision)) => {
                    (next.revision, next.exact) = (revision, true);
                }
                _ => {}
            }
        }
        next.write(access.action)?;
        next.show(access)?;
        Some(next)
    }

    /// Evaluates a condition. Returns `None` if that depends on an unknown revision.
    fn meets(&self, expect: Expect) -> Option<bool> {
        let absent = self.content == Content::Absent;
        match expect {
            Expect::Absent | Expect::Revision(0) => Some(absent),
            Expect::Value(value) => Some(self.content == Content::Value(Value::Number(value))),
            Expect::Revision(_) if absent => Some(false),
            Expect::Revision(revision) if self.exact => Some(revision == self.revision),
            Expect::Revision(revision) => (revision <= self.revision).then_some(false),
        }
    }

    fn write(&mut self, action: Action) -> Option<()> {
        let before = std::mem::replace(&mut self.content, Content::Absent);
        self.content = Content::Value(match (action, before) {
            (Action::Get, _) | (Action::Delete, Content::Absent) => return Some(()),
            (Action::Delete, _) => {
                self.exact = false;
                return Some(());
            }
            (Action::Put(value), _) => Value::Number(value),
            (Action::Add(by), Content::Absent) => Value::Number(by),
            (Action::Add(by), Content::Value(Value::Number(number))) => {
                Value::Number(number.checked_add(by)?)
            }
            (Action::Append(value), Content::Absent) => Value::List(vec![value]),
            (Action::Append(value), Content::Value(Value::List(mut list))) => {
                list.push(value);
                Value::List(list)
            }
            (Action::Add(_) | Action::Append(_), _) => return None,
        });
        self.exact = false;
        Some(())
    }

    /// Checks a response against the state, and learns the revision from it.
    fn show(&mut self, access: &Access) -> Option<()> {
        let absent = self.content == Content::Absent;
        let fits = match access.revision {
            None => true,
            Some(0) => absent,
            // Only the delete itself reports a revision for an absent key.
            Some(_) if absent && access.effect == Effect::Observed => false,
            Some(revision) if self.exact => revision == self.revision,
            Some(revision) => {
                let later = revision > self.revision;
                (self.revision, self.exact) = (revision, true);
                later
            }
        };
        (fits && self.content.agrees(access.content)).then_some(())
    }
}
