//! Translates transactions to programs, and their results to responses.
//!
//! A program cannot append. It compares each list with what the client expects, and then either
//! writes the longer lists or returns the actual ones for another attempt.

use std::collections::BTreeMap;

use quorate_checker::{Action, Content, Request, Response, Row, Step};
use quorate_client::txn::{self, CommitResponseExt};
use quorate_proto::v1::{BatchResult, CommitResponse, Program};

use super::convert::{Parsed, durability};
use super::pages;
use crate::values;

/// The content that a client expects each list to have. Other lists are expected to be absent.
pub(super) type Lists = BTreeMap<String, Vec<i64>>;

/// Returns the keys of the steps that append.
fn appended(request: &Request) -> impl Iterator<Item = &String> {
    let appends = request.steps.iter().filter(|step| matches!(step.action, Action::Append(_)));
    appends.map(|step| &step.key)
}

/// Appends a value to a list, and returns the list.
fn extend<'a>(lists: &'a mut Lists, key: &str, value: i64) -> &'a [i64] {
    let list = lists.entry(key.to_owned()).or_default();
    list.push(value);
    list
}

/// Builds the program of a one-shot transaction.
pub(super) fn build(request: &Request, expected: &Lists) -> Program {
    let mut program = txn::program();
    for key in appended(request) {
        let is_unchanged = match expected.get(key).filter(|list| !list.is_empty()) {
            Some(list) => txn::key(key.clone()).value().eq(values::of_list(list)),
            None => txn::key(key.clone()).is_absent(),
        };
        program = program.when(is_unchanged).otherwise(txn::get(key.clone()));
    }
    let mut lists = expected.clone();
    for step in &request.steps {
        let key = step.key.clone();
        program = match step.action {
            Action::Get => program.then(txn::get(key)),
            Action::Add(by) => program.then(txn::increment(key, by)),
            Action::Append(value) => {
                program.then(txn::put(key, values::of_list(extend(&mut lists, &step.key, value))))
            }
            Action::Put(_) | Action::Delete => unreachable!("no workload generates this"),
        };
    }
    if let Some(scan) = &request.scan {
        program = program.then(txn::scan(txn::prefix(scan.prefix.clone())));
    }
    program.build()
}

/// Converts the response to a program from [`build`]. If it is refused, it has the actual lists.
pub(super) fn response(
    request: &Request,
    expected: &Lists,
    done: &CommitResponse,
) -> Parsed<Response> {
    let result = |at| done.key_result(at).ok_or_else(|| format!("operation {at} has no result"));
    let mut rows = Rows::default();
    if !done.succeeded() {
        if appended(request).next().is_none() {
            return Err("a program without compares or conditions did not succeed".into());
        }
        for (at, key) in appended(request).enumerate().filter(|_| !done.replayed) {
            rows.set(read(key, result(at)?)?);
        }
        return Ok(Response::new(None, rows.0.into_values().collect()).refused());
    }
    let mut lists = expected.clone();
    for (at, Step { key, action, .. }) in request.steps.iter().enumerate() {
        rows.set(match *action {
            Action::Add(_) => Row::value(key, 0, result(at)?.number),
            Action::Append(value) => Row::value(key, 0, extend(&mut lists, key, value).to_vec()),
            _ if done.replayed => continue,
            _ => read(key, result(at)?)?,
        });
    }
    if let Some(scan) = request.scan.as_ref().filter(|_| !done.replayed) {
        let scanned = done.scan_result(request.steps.len()).ok_or("the scan has no result")?;
        rows.add_range(&scan.prefix, scanned.rows.iter().map(pages::row).collect::<Parsed<_>>()?)?;
    }
    Ok(rows.committed(request, done))
}

fn read(key: &str, result: &BatchResult) -> Parsed<Row> {
    if !result.found {
        return Ok(Row::absent(key));
    }
    let row = Row::at(key, result.revision).written_at(result.log_time);
    Ok(Row { value: values::content(&result.value)?, ..row })
}

/// The state of each key at the end of a transaction.
#[derive(Default)]
pub(super) struct Rows(BTreeMap<String, Row>);

impl Rows {
    pub(super) fn set(&mut self, row: Row) {
        self.0.insert(row.key.clone(), row);
    }

    /// Adds the rows of the final range read, which must agree with the steps before it.
    pub(super) fn add_range(&mut self, prefix: &str, scanned: Vec<Row>) -> Parsed<()> {
        for row in self.0.values().filter(|row| row.key.starts_with(prefix)) {
            let found = scanned.iter().find(|it| it.key == row.key);
            let found = found.map_or(&Content::Absent, |it| &it.value);
            if *found != row.value {
                return Err(format!("the transaction has {row}, but its scan found {found}"));
            }
        }
        scanned.into_iter().for_each(|row| self.set(row));
        Ok(())
    }

    /// Builds the response to a committed transaction. It omits the receipt, which describes only
    /// the anchor's shard.
    pub(super) fn committed(mut self, request: &Request, done: &CommitResponse) -> Response {
        for Step { key, .. } in request.steps.iter().filter(|step| step.action != Action::Get) {
            let row = self.0.remove(key).unwrap_or_else(|| Row::at(key, 0));
            let revision = (done.revision > 0).then_some(done.revision);
            self.set(Row { revision, ..row.written_at(done.log_time) });
        }
        Response {
            replayed: done.replayed,
            cross_shard: request.writes() && done.revision == 0 && !done.replayed,
            durability: done.receipt.as_ref().and_then(durability),
            ..Response::new(None, self.0.into_values().collect())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_must_see_the_writes_of_its_transaction() {
        let mut rows = Rows::default();
        rows.set(Row::value("a1", 0, 5));
        assert_eq!(rows.add_range("b", Vec::new()), Ok(()));
        assert_eq!(rows.add_range("a", vec![Row::value("a1", 0, 5)]), Ok(()));
        assert!(rows.add_range("a", Vec::new()).unwrap_err().ends_with("found absent"));
        assert!(rows.add_range("a", vec![Row::value("a1", 3, 4)]).is_err());
    }
}
