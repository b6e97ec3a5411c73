//! Mutation tests: one response of a valid history is changed so that it must be rejected.

use std::collections::BTreeMap;

use quorate_checker::{
    Action, Content, History, Level, NEVER, Operation, Outcome, Receipt, Row, Value,
};
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;

/// Changes one answer; none if this history has no place for it.
pub type Mutate = fn(&History, &mut SmallRng) -> Option<History>;

/// A version of a key: its row, and the write that was answered with it.
type Versions<'h> = BTreeMap<(&'h str, u64), (&'h Row, &'h Operation)>;

/// The rows of strong reads, and where they are: operation, part and row.
type Place = (usize, usize, usize);

fn versions(history: &History) -> Versions<'_> {
    let mut versions = Versions::new();
    for operation in &history.operations {
        let Some(answer) = operation.answer().filter(|answer| answer.applied) else { continue };
        for step in operation.request.steps.iter().filter(|step| step.action != Action::Get) {
            let row = answer.rows().find(|row| row.key == step.key).expect("a row for each step");
            if let Some(revision) = row.revision.filter(|revision| *revision > 0) {
                versions.insert((&step.key, revision), (row, operation));
            }
        }
    }
    versions
}

fn is_read(operation: &Operation) -> bool {
    operation.request.steps.iter().all(|step| step.action == Action::Get)
}

fn rows(history: &History) -> impl Iterator<Item = (Place, &Operation, &Row)> {
    let reads = history.operations.iter().enumerate();
    let reads = reads.filter(|(_, one)| is_read(one) && one.level().is_strong());
    reads.flat_map(|(number, operation)| {
        let parts = operation.answer().into_iter().flat_map(|answer| &answer.parts).enumerate();
        parts.flat_map(move |(part, rows)| {
            let rows = rows.rows.iter().enumerate();
            rows.map(move |(row, content)| ((number, part, row), operation, content))
        })
    })
}

fn row_mut(history: &mut History, (operation, part, row): Place) -> &mut Row {
    match &mut history.operations[operation].outcome {
        Outcome::Ok(answer) => &mut answer.parts[part].rows[row],
        Outcome::Fail(_) | Outcome::Info(_) => panic!("it was answered"),
    }
}

fn changed(history: &History, place: Place, row: Row) -> History {
    let mut history = history.clone();
    *row_mut(&mut history, place) = row;
    history
}

/// Whether one had ended when the other began.
fn before(one: &Operation, other: &Operation) -> bool {
    one.ended < other.begun
}

/// An older version than this one, that was certainly written before it.
fn older<'h>(versions: &Versions<'h>, key: &str, newer: u64) -> Option<&'h Row> {
    let (_, writer) = versions.get(&(key, newer))?;
    let mut all = versions.iter().filter(|((other, at), _)| *other == key && *at < newer);
    let old = all.find(|(_, (row, old))| row.value != Content::Absent && before(old, writer));
    old.map(|(_, (row, _))| *row)
}

/// A read shows what a write had replaced that was answered before.
pub fn stale_read(history: &History, random: &mut SmallRng) -> Option<History> {
    let versions = versions(history);
    let stale = rows(history).filter_map(|(place, read, row)| {
        let (_, writer) = versions.get(&(&row.key, row.revision?))?;
        let old = older(&versions, &row.key, row.revision?).filter(|_| before(writer, read))?;
        Some((place, old.clone()))
    });
    let (place, old) = stale.choose(random)?;
    Some(changed(history, place, old))
}

/// A read shows any other version, which may be possible or not.
pub fn another_version(history: &History, random: &mut SmallRng) -> Option<History> {
    let versions = versions(history);
    let (place, _, row) = rows(history).choose(random)?;
    let others = versions.iter().filter(|((key, _), (other, _))| {
        *key == row.key && other.revision != row.revision && other.value != Content::Absent
    });
    let (_, (other, _)) = others.choose(random)?;
    Some(changed(history, place, (*other).clone()))
}

/// A read finds nothing, although a write was answered before and the key is never removed.
pub fn lost_write(history: &History, random: &mut SmallRng) -> Option<History> {
    let versions = versions(history);
    let is_removed = |key: &str| {
        let steps = history.operations.iter().flat_map(|operation| &operation.request.steps);
        steps.into_iter().any(|step| step.key == key && step.action == Action::Delete)
    };
    let lost = rows(history).filter(|(_, read, row)| {
        let of_key = versions.range((row.key.as_str(), 0)..=(row.key.as_str(), u64::MAX));
        of_key.into_iter().any(|(_, (_, writer))| before(writer, read)) && !is_removed(&row.key)
    });
    let (place, _, row) = lost.choose(random)?;
    Some(changed(history, place, Row::absent(&row.key)))
}

/// Two reads, one after the other, have each other's answers.
pub fn swapped_reads(history: &History, random: &mut SmallRng) -> Option<History> {
    let versions = versions(history);
    let pairs = rows(history).flat_map(|(first, one, old)| {
        let versions = &versions;
        rows(history).filter_map(move |(second, other, new)| {
            let writer = |row: &Row| Some(versions.get(&(&row.key, row.revision?))?.1);
            let fits = old.key == new.key && before(one, other);
            (fits && before(writer(old)?, writer(new)?)).then_some((first, second, old, new))
        })
    });
    let (first, second, old, new) = pairs.choose(random)?;
    Some(changed(&changed(history, first, new.clone()), second, old.clone()))
}

/// A value appears again at a later revision that no other write has.
pub fn repeated_write(history: &History, random: &mut SmallRng) -> Option<History> {
    let versions = versions(history);
    let seen = rows(history).filter(|(_, _, row)| {
        row.revision.is_some_and(|revision| versions.contains_key(&(&row.key, revision)))
    });
    let (place, _, row) = seen.choose(random)?;
    Some(changed(history, place, Row { revision: Some(1_000_000), ..row.clone() }))
}

/// A write that others saw is said not to have been applied.
pub fn denied_write(history: &History, random: &mut SmallRng) -> Option<History> {
    let seen = |operation: &Operation| {
        let [step] = &operation.request.steps[..] else { return false };
        let value = match step.action {
            Action::Put(value) => Value::Number(value),
            _ => return false,
        };
        rows(history).any(|(_, _, row)| row.value == Content::Value(value.clone()))
    };
    let answered = |operation: &Operation| operation.answer().is_some_and(|answer| answer.applied);
    let all = history.operations.iter().enumerate();
    let (number, _) = all.filter(|(_, one)| answered(one) && seen(one)).choose(random)?;
    let mut history = history.clone();
    history.operations[number].outcome = Outcome::Fail("NO_LEADER".into());
    Some(history)
}

/// An increment is in every later sum once more. A read after the end of all increments shows it.
/// This needs a history without unknown outcomes, which could explain it.
pub fn repeated_increment(history: &History, random: &mut SmallRng) -> Option<History> {
    let versions = versions(history);
    let is_last = |read: &Operation, key: &str| {
        let writers = versions.iter().filter(|((other, _), _)| *other == key);
        writers.into_iter().all(|(_, (_, writer))| before(writer, read))
    };
    let last = rows(history).filter(|(_, read, row)| is_last(read, &row.key));
    let (.., last) = last.choose(random)?;
    let of_key = versions.iter().filter(|((key, _), _)| *key == last.key);
    let ((key, revision), (_, writer)) = of_key.choose(random)?;
    let Action::Add(by) = writer.request.steps[0].action else { return None };
    let mut history = history.clone();
    for operation in &mut history.operations {
        let Outcome::Ok(answer) = &mut operation.outcome else { continue };
        for row in answer.parts.iter_mut().flat_map(|part| &mut part.rows) {
            if let Content::Value(Value::Number(sum)) = &mut row.value
                && row.key == *key
                && row.revision >= Some(*revision)
            {
                *sum += by;
            }
        }
    }
    Some(history)
}

/// A list lacks an element that was in it when the read began.
pub fn lost_element(history: &History, random: &mut SmallRng) -> Option<History> {
    let versions = versions(history);
    let lists = rows(history).filter_map(|(place, read, row)| {
        let Content::Value(Value::List(list)) = &row.value else { return None };
        let (_, writer) = versions.get(&(&row.key, row.revision?))?;
        before(writer, read).then(|| (place, row, list.clone()))
    });
    let (place, row, mut list) = lists.choose(random)?;
    list.remove((0..list.len()).choose(random)?);
    Some(changed(history, place, Row { value: Content::Value(list.into()), ..row.clone() }))
}

/// A scan lacks a key that had been put when it began.
pub fn lost_row(history: &History, random: &mut SmallRng) -> Option<History> {
    let versions = versions(history);
    let scanned = rows(history).filter(|((number, ..), scan, row)| {
        let answer = history.operations[*number].answer().expect("it has rows");
        // Without its last row a page speaks of fewer keys.
        let last = answer.rows().map(|row| &row.key).max();
        let writer = versions.get(&(&row.key, row.revision.unwrap_or_default()));
        writer.is_some_and(|(_, writer)| before(writer, scan)) && last != Some(&row.key)
    });
    let ((operation, part, row), ..) = scanned.choose(random)?;
    let mut history = history.clone();
    if let Outcome::Ok(answer) = &mut history.operations[operation].outcome {
        answer.parts[part].rows.remove(row);
    }
    Some(history)
}

/// A read of two keys sees only one half of a request that wrote both.
pub fn torn_read(history: &History, random: &mut SmallRng) -> Option<History> {
    let versions = versions(history);
    let halves = rows(history).filter_map(|(place, read, row)| {
        let whole = read.answer()?.rows().filter(|other| other.revision == row.revision).count();
        let old = older(&versions, &row.key, row.revision?)?;
        (whole > 1 && row.revision > Some(0)).then_some((place, old))
    });
    let (place, old) = halves.choose(random)?;
    Some(changed(history, place, old.clone()))
}

fn receipt_mut(operation: &mut Operation) -> &mut Receipt {
    match &mut operation.outcome {
        Outcome::Ok(answer) => answer.parts[0].receipt.as_mut().expect("a receipt"),
        Outcome::Fail(_) | Outcome::Info(_) => panic!("it was answered"),
    }
}

/// A read that was older than others claims to be as of now.
pub fn false_age(history: &History, random: &mut SmallRng) -> Option<History> {
    let all = || history.operations.iter().enumerate();
    let old = all().filter(|(_, read)| {
        let Some(receipt) = read.receipts().next() else { return false };
        let newer = |other: &&Receipt| other.shard == receipt.shard && other.index > receipt.index;
        let known =
            all().any(|(_, other)| before(other, read) && other.receipts().any(|r| newer(&r)));
        receipt.level == Level::Bounded && known
    });
    let (number, _) = old.choose(random)?;
    let mut history = history.clone();
    receipt_mut(&mut history.operations[number]).age_ns = Some(0);
    Some(history)
}

/// A session sees a key as it was before the session itself has seen it.
pub fn forgotten_session(history: &History, random: &mut SmallRng) -> Option<History> {
    let versions = versions(history);
    let all = || history.operations.iter().enumerate();
    let reads = all().filter_map(|(number, read)| {
        let receipt = read.receipts().next().filter(|receipt| receipt.level == Level::Session)?;
        let row = read.answer()?.rows().next()?;
        let known = all().find_map(|(_, other)| {
            let keeps = other.level().is_strong() || other.level() == Level::Session;
            let same = keeps && other.process == read.process && before(other, read);
            let other = other.answer().filter(|_| same)?;
            other.rows().find(|other| other.key == row.key && other.revision > Some(0))
        });
        let old = older(&versions, &row.key, known?.revision?)?;
        (receipt.index > 0).then_some((number, old))
    });
    let (number, old) = reads.choose(random)?;
    Some(changed(history, (number, 0, 0), old.clone()))
}

/// The same history as clients without receipts and revisions see it.
pub fn without_revisions(history: &History) -> History {
    let mut history = history.clone();
    for operation in &mut history.operations {
        operation.request.level = operation.level();
        let Outcome::Ok(answer) = &mut operation.outcome else { continue };
        for part in &mut answer.parts {
            part.receipt = None;
            part.rows.iter_mut().for_each(|row| row.revision = None);
        }
    }
    // Operations without an end stay so.
    assert!(history.operations.iter().all(|operation| operation.ended != NEVER));
    history
}
