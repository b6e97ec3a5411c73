//! Compares and conditions.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use quorate_proto::v1::compare::{Subject, Target};
use quorate_proto::v1::condition::Expect;
use quorate_proto::v1::{Compare, Relation};

use super::buffer::{Halt, WriteBuffer};
use super::source::RowSource;
use crate::operation::number::parse_number;
use crate::record::Record;

/// Returns whether the condition of an operation holds.
pub(crate) fn holds(expect: &Expect, current: Option<&Record>) -> bool {
    let found = current.map_or(0, |record| record.revision);
    match (expect, current) {
        (Expect::RevisionIn(list), _) => list.revisions.contains(&found),
        (Expect::RevisionNotIn(list), _) => !list.revisions.contains(&found),
        (Expect::Absent(_) | Expect::Revision(0), current) => current.is_none(),
        (Expect::Revision(revision), Some(record)) => record.revision == *revision,
        (Expect::Value(value), Some(record)) => record.value == value,
        (Expect::Revision(_) | Expect::Value(_), None) => false,
    }
}

pub(super) fn evaluate<S: RowSource>(
    compare: &Compare,
    rows: &mut WriteBuffer<'_, S>,
) -> Result<bool, Halt<S::Error>> {
    let (Some(subject), Some(target)) = (&compare.subject, &compare.target) else {
        return Ok(false);
    };
    let relation = compare.relation();
    let holds_for = |record: Option<&Record>| {
        order(record, target).is_some_and(|order| satisfies(order, relation))
    };
    let continue_if = |more| if more { ControlFlow::Continue(()) } else { ControlFlow::Break(()) };
    match (subject, target) {
        (Subject::Key(key), _) => Ok(holds_for(rows.get(key)?.as_ref())),
        (Subject::Range(range), Target::Count(operand)) => {
            let mut count: u64 = 0;
            rows.scan(range, false, false, &mut |_, _| {
                count += 1;
                continue_if(count <= *operand)
            })?;
            Ok(satisfies(count.cmp(operand), relation))
        }
        (Subject::Range(range), _) => {
            let mut all_hold = true;
            let with_values = matches!(target, Target::Value(_) | Target::Number(_));
            rows.scan(range, false, with_values, &mut |_, record| {
                all_hold = holds_for(Some(&record));
                continue_if(all_hold)
            })?;
            Ok(all_hold)
        }
    }
}

/// Orders the stored quantity against the operand, if the key has that quantity.
fn order(record: Option<&Record>, target: &Target) -> Option<Ordering> {
    Some(match target {
        Target::Value(value) => record?.value.cmp(value),
        Target::Number(number) => record.map_or(Some(0), |it| parse_number(&it.value))?.cmp(number),
        Target::Revision(revision) => record.map_or(0, |it| it.revision).cmp(revision),
        Target::CreateRevision(revision) => record.map_or(0, |it| it.create_revision).cmp(revision),
        Target::LogTime(time) => record.map_or(0, |it| it.log_time).cmp(time),
        Target::LeaseId(id) => record.and_then(|it| it.lease).unwrap_or(0).cmp(id),
        Target::Count(count) => u64::from(record.is_some()).cmp(count),
    })
}

fn satisfies(order: Ordering, relation: Relation) -> bool {
    match relation {
        Relation::Unspecified | Relation::Equal => order.is_eq(),
        Relation::NotEqual => order.is_ne(),
        Relation::Less => order.is_lt(),
        Relation::LessOrEqual => order.is_le(),
        Relation::Greater => order.is_gt(),
        Relation::GreaterOrEqual => order.is_ge(),
    }
}
