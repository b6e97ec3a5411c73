//! The permissions of transactions.

use quorate_proto::v1::batch_operation::Action;
use quorate_proto::v1::compare::Subject;
use quorate_proto::v1::txn_operation::Kind;

use super::*;

struct InKeyspace(&'static str, Program);

impl RequiredPermissions for InKeyspace {
    fn keyspace(&self) -> &str {
        self.0
    }

    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        program_permissions(&self.1, self.0, each);
    }
}

fn range(start: &'static str, end: &'static str) -> TxnRange {
    TxnRange { start: start.into(), end: end.into() }
}

fn then(kind: Kind) -> Program {
    Program { then: vec![TxnOperation { kind: Some(kind) }], ..Program::default() }
}

fn otherwise(program: Program) -> Program {
    Program { otherwise: then(Kind::Nested(program)).then, ..Program::default() }
}

fn compare(subject: Subject) -> Program {
    let compares = vec![Compare { subject: Some(subject), ..Compare::default() }];
    Program { compares, ..Program::default() }
}

fn scan(range: Option<TxnRange>) -> Program {
    then(Kind::Scan(TxnScan { range, count_only: true, limit: 1, ..TxnScan::default() }))
}

#[test]
fn every_step_of_a_transaction_is_checked_on_every_branch() {
    let on = |key: &'static str, action| BatchOperation {
        key: key.into(),
        action: Some(action),
        ..BatchOperation::default()
    };
    let put = |key| on(key, Action::Put(PutAction::default()));
    let key = |operation| then(Kind::Key(operation));
    let (unread, unwritten) = (r#"read on the key "w/1""#, r#"write on the key "r/1""#);
    let cases = [
        (key(BatchOperation { ttl: HOUR.try_into().ok(), ..put("w/1") }), ""),
        (key(put("r/1")), unwritten),
        (key(BatchOperation { return_previous: true, ..put("w/1") }), unread),
        (key(BatchOperation { condition: Some(Condition::default()), ..put("w/1") }), unread),
        (key(on("r/1", Action::Delete(DeleteAction {}))), unwritten),
        (key(on("w/1", Action::Increment(IncrementAction::default()))), unread),
        (key(on("w/1", Action::Check(CheckAction {}))), unread),
        (key(on("r/1", Action::Get(GetAction {}))), ""),
        (compare(Subject::Key("w/1".into())), unread),
        (compare(Subject::Range(range("r/", "r0"))), ""),
        (compare(Subject::Range(range("r/", ""))), r#"read on the keys from "r/""#),
        (scan(Some(range("", "b0"))), r#"read on the keys from "" to "b0""#),
        (scan(None), "read on all keys"),
        (then(Kind::DeleteRange(range("b/", "b0"))), ""),
        (then(Kind::DeleteRange(range("b/", ""))), r#"write on the keys from "b/""#),
        (then(Kind::DeleteRange(range("w/", "w0"))), r#"read on the prefix "w/""#),
    ];
    let guard = guard(state(), None);
    let denial = |keyspace, program| {
        let request = InKeyspace(keyspace, program);
        ask(&guard, &certified("ada"), "Commit", &request).err().map(|it| it.message)
    };
    for (program, missing) in cases {
        let expected = (!missing.is_empty())
            .then(|| format!("ada lacks the permission {missing} (kvctl grant)"));
        let nested = otherwise(then(Kind::Nested(otherwise(program.clone()))));
        assert_eq!(denial("", program), expected);
        assert_eq!(denial("default", nested.clone()), expected);
        assert!(denial("other", nested).unwrap().contains(r#"in keyspace "other""#));
    }
}
