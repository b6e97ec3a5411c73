//! Splits operations into per-key accesses.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Bound;

use crate::history::History;
use crate::operation::{Decision, NEVER, Operation, Outcome};
use crate::response::{Part, Receipt, Response, Row};
use crate::step::{Action, Expect, Step};
use crate::value::Content;

/// The known effect of an operation on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// It observed the key without changing it.
    Observed,
    /// It wrote the key.
    Wrote,
    /// It may have written the key, at any time after it began.
    MayWrite,
    /// It attempted a write that was definitely not applied.
    Failed,
}

/// One operation's access to one key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Access<'h> {
    /// The operation's index in the history.
    pub(crate) operation: usize,
    pub(crate) begun: u64,
    /// The latest time at which it took effect, or [`NEVER`] if it is indeterminate.
    pub(crate) ended: u64,
    pub(crate) effect: Effect,
    pub(crate) action: Action,
    pub(crate) expect: Option<Expect>,
    /// Whether the condition held, if there is one and the response tells.
    pub(crate) held: Option<bool>,
    /// The key's revision afterwards: 0 if absent, `None` if not reported. For a delete that may
    /// have been a no-op, the revision that it would have created.
    pub(crate) revision: Option<u64>,
    /// The commit time of that revision: 0 if absent, `None` if not reported.
    pub(crate) log_time: Option<u64>,
    /// The content of the key afterwards.
    pub(crate) content: &'h Content,
    /// Whether it must be linearizable.
    pub(crate) strong: bool,
    pub(crate) receipt: Option<&'h Receipt>,
}

impl Access<'_> {
    /// Returns the value that it tried to put or append.
    pub(crate) fn writes(&self) -> Option<i64> {
        match self.action {
            Action::Put(value) | Action::Append(value) => Some(value),
            Action::Get | Action::Delete | Action::Add(_) => None,
        }
    }

    pub(crate) fn is_answered(&self) -> bool {
        matches!(self.effect, Effect::Observed | Effect::Wrote)
    }
}

/// Skips the list prefix that earlier reads returned, to avoid rechecking a growing list.
#[derive(Default)]
pub(crate) struct NewElements<'h> {
    ended: u64,
    list: &'h [i64],
}

impl<'h> NewElements<'h> {
    /// Returns the elements not known to have been observed by an operation that completed earlier.
    pub(crate) fn of(&mut self, access: &Access<'h>) -> &'h [i64] {
        let list = access.content.elements();
        let same = self.list.iter().zip(list).take_while(|(old, new)| old == new).count();
        let known = if self.ended <= access.ended { same } else { 0 };
        if list.len() > self.list.len() {
            *self = NewElements { ended: access.ended, list };
        }
        &list[known..]
    }
}

/// Returns each key's accesses in invocation order.
pub(crate) fn accesses(history: &History) -> BTreeMap<&str, Vec<Access<'_>>> {
    let mut keys: BTreeMap<&str, Vec<Access>> = BTreeMap::new();
    let appended = appended_keys(history);
    for (number, operation) in history.operations.iter().enumerate() {
        if let Some(value) = operation.request.append
            && let Some(key) = appended[&value]
        {
            keys.entry(key).or_default().extend(of_step(number, operation, &Step::put(key, value)));
        }
        let steps = &operation.request.steps;
        for (at, step) in steps.iter().enumerate() {
            let Some(mut access) = of_step(number, operation, step) else { continue };
            if operation.is_transaction() && steps[at + 1..].iter().any(|it| it.key == step.key) {
                // The row shows only the state after the key's last step.
                (access.revision, access.content) = (None, &Content::Hidden);
            }
            keys.entry(&step.key).or_default().push(access);
        }
        if operation.request.scan.is_some() {
            for part in operation.answer().into_iter().flat_map(|answer| &answer.parts) {
                for row in part.rows.iter().filter(|row| steps.iter().all(|it| it.key != row.key)) {
                    let access = seen(number, operation, Some(part), Some(row));
                    keys.entry(&row.key).or_default().push(access);
                }
            }
        }
    }
    add_absences(history, &mut keys);
    keys
}

/// Adds a read of each key that a transaction's range covers but did not return. Phantoms then
/// cause ordinary dependencies.
fn add_absences<'h>(history: &'h History, keys: &mut BTreeMap<&'h str, Vec<Access<'h>>>) {
    for (number, operation) in history.operations.iter().enumerate() {
        let answer = operation.answer().filter(|it| operation.is_transaction() && !it.replayed);
        let (Some(scan), Some(answer)) = (&operation.request.scan, answer) else { continue };
        let returned: HashSet<&str> = answer.rows().map(|row| &row.key[..]).collect();
        let start = scan.after.as_deref().map_or(Bound::Included(&*scan.prefix), Bound::Excluded);
        let later = keys.range_mut::<str, _>((start, Bound::Unbounded));
        let covered = later.take_while(|(name, _)| name.starts_with(&scan.prefix));
        let read = seen(number, operation, None, None);
        let absent =
            Access { revision: Some(0), log_time: Some(0), content: &Content::Absent, ..read };
        for (_, accesses) in covered.filter(|(name, _)| !returned.contains(**name)) {
            accesses.insert(accesses.partition_point(|it| it.operation <= number), absent);
        }
    }
}

/// Returns the key of each appended value: the one in the response, or else the first under which
/// it was read.
fn appended_keys(history: &History) -> HashMap<i64, Option<&str>> {
    let appends = history.operations.iter().filter_map(|operation| {
        let row = operation.answer().and_then(|answer| answer.rows().next());
        Some((operation.request.append?, row.map(|row| &row.key[..])))
    });
    let mut keys: HashMap<_, _> = appends.collect();
    for row in history.operations.iter().filter_map(Operation::answer).flat_map(Response::rows) {
        if let [value] = row.value.elements()
            && let Some(key) = keys.get_mut(value)
        {
            key.get_or_insert(&row.key[..]);
        }
    }
    keys
}

/// Creates a read-only access.
fn seen<'h>(
    number: usize,
    operation: &Operation,
    part: Option<&'h Part>,
    row: Option<&'h Row>,
) -> Access<'h> {
    let receipt = part.and_then(|part| part.receipt.as_ref());
    Access {
        operation: number,
        begun: operation.begun,
        ended: operation.ended,
        effect: Effect::Observed,
        action: Action::Get,
        expect: None,
        held: None,
        revision: row.and_then(|row| row.revision),
        log_time: row.and_then(|row| row.log_time.or(row.revision.filter(|it| *it == 0))),
        content: row.map_or(&Content::Hidden, |row| &row.value),
        strong: receipt.map_or(operation.request.level, |receipt| receipt.level).is_strong(),
        receipt,
    }
}

/// Converts a step to an access. Returns `None` for a read without a result.
fn of_step<'h>(number: usize, operation: &'h Operation, step: &Step) -> Option<Access<'h>> {
    let parts = operation.answer().map_or(&[][..], |answer| &answer.parts);
    let row_of = |part: &'h Part| part.rows.iter().find(|row| row.key == step.key);
    // A response without a row for the key still has a receipt.
    let part = parts.iter().find(|part| row_of(part).is_some()).or(parts.first());
    let mut access = seen(number, operation, part, part.and_then(row_of));
    (access.action, access.expect) = (step.action, step.expect);
    let is_read = step.action == Action::Get;
    if is_read && step.expect.is_none() && !parts.iter().any(|part| row_of(part).is_some()) {
        return None;
    }
    match &operation.outcome {
        Outcome::Ok(answer) if answer.early.is_none() => {
            access.held = match (answer.applied, &operation.request.steps[..]) {
                (true, _) => step.expect.map(|_| true),
                // Which of several conditions was false is not known.
                (false, [_]) => Some(false),
                (false, _) => None,
            };
            if step.action == Action::Delete && access.revision == Some(0) {
                // Deleting an absent key observes its absence.
                access.content = &Content::Absent;
            } else if answer.applied && !is_read {
                access.effect = Effect::Wrote;
            }
        }
        _ if is_read => return None,
        Outcome::Fail(_) => access.effect = Effect::Failed,
        Outcome::Ok(_) | Outcome::Info(_) => {
            access.ended = NEVER;
            access.effect = match operation.decision {
                Some(Decision::NotApplied) => Effect::Failed,
                Some(Decision::Applied(revision)) => {
                    access.revision = Some(revision);
                    access.held = step.expect.map(|_| true);
                    // The entry does not record whether the key existed.
                    let is_certain = step.action != Action::Delete;
                    if is_certain { Effect::Wrote } else { Effect::MayWrite }
                }
                None => Effect::MayWrite,
            };
        }
    }
    Some(access)
}
