//! The permissions of a transaction. Both branches count at every depth, so that a denial never
//! depends on stored data.

use quorate_proto::limits::KEYSPACE_NAME_BYTES_MAX;
use quorate_proto::v1::compare::Subject;
use quorate_proto::v1::txn_operation::Kind;
use quorate_proto::v1::{BatchOperation, Grant, Program, Right, TxnRange};

use super::{RequiredPermission, require_key};

/// Calls `each` with every permission that a program requires. The program need not be valid; the
/// protobuf decoder bounds its depth.
pub fn program_permissions(
    program: &Program,
    keyspace: &str,
    each: &mut dyn FnMut(RequiredPermission<'_>),
) {
    // The name is not validated yet, and is copied for every range. Cut here, it is still invalid.
    let keyspace: String = keyspace.chars().take(KEYSPACE_NAME_BYTES_MAX + 1).collect();
    require_program(program, &keyspace, each);
}

fn require_program(
    program: &Program,
    keyspace: &str,
    each: &mut dyn FnMut(RequiredPermission<'_>),
) {
    let on_range = |right, TxnRange { start, end }| {
        RequiredPermission::Range(Grant { start, end, ..Grant::of(right) }.in_keyspace(keyspace))
    };
    for subject in program.compares.iter().filter_map(|compare| compare.subject.as_ref()) {
        each(match subject {
            Subject::Key(key) => RequiredPermission::Key(Right::Read, key),
            Subject::Range(range) => on_range(Right::Read, range.clone()),
        });
    }
    for kind in program.then.iter().chain(&program.otherwise).filter_map(|it| it.kind.as_ref()) {
        match kind {
            Kind::Key(operation) => require_operation(operation, each),
            Kind::Scan(scan) => each(on_range(Right::Read, scan.range.clone().unwrap_or_default())),
            Kind::DeleteRange(range) => {
                each(on_range(Right::Write, range.clone()));
                // The counts of chosen subranges would reveal the names of the keys.
                each(on_range(Right::Read, range.clone()));
            }
            Kind::Nested(nested) => require_program(nested, keyspace, each),
        }
    }
}

fn require_operation(operation: &BatchOperation, each: &mut dyn FnMut(RequiredPermission<'_>)) {
    let (writes, reads) = operation.writes_and_reads();
    require_key(&operation.key, writes, reads, each);
}
