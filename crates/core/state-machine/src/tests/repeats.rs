//! The values that the cached response of a transaction keeps.

use bytes::Bytes;
use quorate_proto::raft::v1::{Command, CommandSession};
use quorate_proto::v1::batch_operation::Action;
use quorate_proto::v1::txn_operation::Kind;
use quorate_proto::v1::{BatchOperation, DeleteAction, ProgramResult, txn_result};

use super::build::{SMALL, Shard, put, write};
use super::build_history::at_version;
use super::build_txn::{bytes, program, reads, scans, txn};
use super::sessions::add_in;
use crate::CommandResponse;

fn takes(key: &str) -> Kind {
    let action = Some(Action::Delete(DeleteAction {}));
    Kind::Key(BatchOperation {
        key: bytes(key),
        action,
        return_previous: true,
        ..Default::default()
    })
}

fn result(response: CommandResponse) -> ProgramResult {
    let CommandResponse::Transaction(done) = response else { panic!("{response:?}") };
    done.outcome.result.unwrap()
}

fn omissions(result: &ProgramResult) -> Vec<bool> {
    let each = result.results.iter().flat_map(|it| match it.kind.as_ref().unwrap() {
        txn_result::Kind::Key(key) => {
            vec![key.value_omitted || key.previous.as_ref().is_some_and(|it| it.value_omitted)]
        }
        txn_result::Kind::Scan(scan) => vec![scan.rows_omitted],
        txn_result::Kind::Nested(nested) => omissions(nested),
        txn_result::Kind::DeleteRange(_) => Vec::new(),
    });
    each.collect()
}

/// Returns the first and the repeated result, in a session and with an idempotency key.
fn repeat(version: u32, steps: &[Kind]) -> [(ProgramResult, ProgramResult); 2] {
    let id = Bytes::from(vec![7; 16]);
    let keyed = Some(CommandSession { id, keyed: true, ..CommandSession::default() });
    [add_in(1, 0).session, keyed].map(|session| {
        let mut shard = Shard::new(SMALL);
        shard.apply(&write(vec![put("a", vec![1; 600]), put("b", vec![2; 600]), put("c", "job")]));
        let command = Command { session, feature_level: 7, ..txn(&program(steps.to_vec())) };
        let command = at_version(version, command);
        (result(shard.apply(&command)), result(shard.apply(&command)))
    })
}

#[test]
fn a_repeat_has_the_small_values_from_cluster_version_8() {
    let steps = [reads("c"), scans("c", ""), takes("c")];
    for (first, repeated) in repeat(8, &steps) {
        assert_eq!((omissions(&first), &repeated), (vec![false; 3], &first));
    }
    for (_, repeated) in repeat(7, &steps) {
        assert_eq!(omissions(&repeated), [true; 3]);
    }
}

#[test]
fn previous_values_take_the_room_first() {
    let steps = [reads("a"), scans("a", ""), Kind::Nested(program([takes("b")])), reads("c")];
    for (first, repeated) in repeat(8, &steps) {
        assert_eq!(omissions(&first), [false; 4]);
        assert_eq!(omissions(&repeated), [true, true, false, false]);
    }
}
