//! Validation of a program. An error names its field, as in `program.then[2].scan.range.end`.

use prost::Message;
use quorate_proto::duration::ttl_ms;
use quorate_proto::limits::{KEY_BYTES_MAX, REQUEST_BYTES_MAX, TXN_DEPTH_MAX, TXN_STEPS_MAX};
use quorate_proto::v1::batch_operation::Action;
use quorate_proto::v1::compare::{Subject, Target};
use quorate_proto::v1::txn_operation::Kind;
use quorate_proto::v1::{
    BatchOperation, Compare, Failure, Program, Reason, Relation, TxnOperation, TxnRange,
};

use crate::validate::{
    RequestRules, check_condition, check_key, check_lease, check_value, invalid, over_limit, within,
};

/// One byte more than a key, so that a range can start or end just after any key.
const BOUND_BYTES_MAX: usize = KEY_BYTES_MAX + 1;

/// The most steps on ranges. Each may skip many deleted rows, which the row limit cannot
/// count, because their number differs between replicas.
const RANGES_MAX: usize = 128;

/// Checks everything that depends on neither the map nor the stored data.
pub(super) fn check_program<'p>(
    program: Option<&'p Program>,
    rules: &RequestRules,
) -> Result<&'p Program, Failure> {
    let mut size = Size::default();
    program.into_iter().for_each(|program| size.add(program, 1));
    check_limit(size.depth, TXN_DEPTH_MAX, "levels of nesting")?;
    check_limit(size.steps, TXN_STEPS_MAX, "compares and operations")?;
    check_limit(size.ranges, RANGES_MAX, "ranges")?;
    let Some(program) = program.filter(|_| size.steps > size.nested) else {
        return bad("program", "must name at least one key or range");
    };
    check_limit(program.encoded_len(), REQUEST_BYTES_MAX, "bytes")?;
    check_steps(program, rules).map_err(|failure| within("program", failure))?;
    Ok(program)
}

/// The size of a program, over all branches.
#[derive(Default)]
struct Size {
    depth: usize,
    steps: usize,
    ranges: usize,
    /// The steps that are programs.
    nested: usize,
}

impl Size {
    fn add(&mut self, Program { compares, then, otherwise }: &Program, depth: usize) {
        self.depth = self.depth.max(depth);
        self.steps += compares.len() + then.len() + otherwise.len();
        self.ranges +=
            compares.iter().filter(|it| matches!(it.subject, Some(Subject::Range(_)))).count();
        for operation in then.iter().chain(otherwise) {
            match &operation.kind {
                Some(Kind::Nested(nested)) => {
                    self.nested += 1;
                    self.add(nested, depth + 1);
                }
                Some(Kind::Scan(_) | Kind::DeleteRange(_)) => self.ranges += 1,
                Some(Kind::Key(_)) | None => {}
            }
        }
    }
}

fn check_limit(count: usize, limit: usize, unit: &str) -> Result<(), Failure> {
    if count <= limit {
        return Ok(());
    }
    let message = format!("the transaction has {count} {unit}; the limit is {limit}");
    Err(over_limit(Reason::TooLarge, "program", message, limit))
}

fn check_steps(program: &Program, rules: &RequestRules) -> Result<(), Failure> {
    for (at, compare) in program.compares.iter().enumerate() {
        check_compare(compare, rules).map_err(|it| within(&format!("compares[{at}]"), it))?;
    }
    for (name, branch) in [("then", &program.then), ("otherwise", &program.otherwise)] {
        for (at, operation) in branch.iter().enumerate() {
            check_operation(operation, rules).map_err(|it| within(&format!("{name}[{at}]"), it))?;
        }
    }
    Ok(())
}

fn check_compare(compare: &Compare, rules: &RequestRules) -> Result<(), Failure> {
    match &compare.subject {
        Some(Subject::Key(key)) => check_key("key", key),
        Some(Subject::Range(range)) => check_range(range).map_err(|it| within("range", it)),
        None => bad("subject", "must be a key or a range"),
    }?;
    if Relation::try_from(compare.relation).is_err() {
        return bad("relation", &format!("has the unknown number {}", compare.relation));
    }
    match &compare.target {
        Some(Target::Value(value)) => check_value("value", value, rules),
        Some(_) => Ok(()),
        None => bad(
            "target",
            "must be value, number, revision, create_revision, log_time, count or lease_id",
        ),
    }
}

fn check_operation(operation: &TxnOperation, rules: &RequestRules) -> Result<(), Failure> {
    let (field, checked) = match &operation.kind {
        Some(Kind::Key(operation)) => ("key", check_key_operation(operation, rules)),
        Some(Kind::Scan(scan)) => ("scan.range", scan.range.iter().try_for_each(check_range)),
        Some(Kind::DeleteRange(range)) => ("delete_range", check_range(range)),
        Some(Kind::Nested(program)) => ("nested", check_steps(program, rules)),
        None => return bad("kind", "must be key, scan, delete_range or nested"),
    };
    checked.map_err(|failure| within(field, failure))
}

fn check_key_operation(operation: &BatchOperation, rules: &RequestRules) -> Result<(), Failure> {
    check_key("key", &operation.key)?;
    operation.condition.iter().try_for_each(|it| check_condition("condition", it, rules))?;
    ttl_ms(operation.ttl)?;
    check_lease(operation)?;
    match &operation.action {
        None => bad("action", "must be put, delete, increment, expire, check or get"),
        Some(Action::Put(put)) => check_value("put.value", &put.value, rules),
        Some(_) if operation.ttl.is_some() && !operation.writes_record() => {
            bad("ttl", "is only for a put, an increment or an expire")
        }
        Some(_) if operation.keep_ttl && !operation.writes_record() => {
            bad("keep_ttl", "is only for a put, an increment or an expire")
        }
        Some(Action::Check(_)) if operation.condition.is_none() => {
            Err(invalid(Reason::BadCondition, "condition", "condition is required in a check"))
        }
        Some(
            Action::Increment(_)
            | Action::Expire(_)
            | Action::Delete(_)
            | Action::Check(_)
            | Action::Get(_),
        ) => Ok(()),
    }
}

fn check_range(TxnRange { start, end }: &TxnRange) -> Result<(), Failure> {
    for (field, bytes) in [("start", start.len()), ("end", end.len())] {
        if bytes > BOUND_BYTES_MAX {
            let message =
                format!("{field} is {bytes} bytes long; the limit is {BOUND_BYTES_MAX} bytes");
            return Err(over_limit(Reason::BadKey, field, message, BOUND_BYTES_MAX));
        }
    }
    if end.is_empty() || start < end { Ok(()) } else { bad("end", "must be greater than start") }
}

fn bad<T>(field: &str, problem: &str) -> Result<T, Failure> {
    Err(invalid(Reason::BadRequest, field, format!("{field} {problem}")))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_proto::v1::{CheckAction, Condition, GetAction, PutAction, TxnScan};
    use quorate_state_machine::SessionKey;

    use super::*;

    fn check(program: &Program) -> Result<(), Failure> {
        let rules =
            RequestRules { value_bytes_max: 2, session_key: SessionKey::from_bytes([7; 32]) };
        check_program(Some(program), &rules).map(drop)
    }

    fn then(kind: impl Into<Option<Kind>>) -> Program {
        Program { then: vec![TxnOperation { kind: kind.into() }], ..Program::default() }
    }

    fn on_key(action: Action, edit: fn(&mut BatchOperation)) -> Program {
        let mut operation =
            BatchOperation { key: "k".into(), action: Some(action), ..Default::default() };
        edit(&mut operation);
        then(Kind::Key(operation))
    }

    fn compare(edit: fn(&mut Compare)) -> Program {
        let (subject, target) = (Some(Subject::Key("k".into())), Some(Target::Count(0)));
        let mut compare = Compare { subject, relation: 0, target };
        edit(&mut compare);
        Program { compares: vec![compare], ..Program::default() }
    }

    /// A range whose bounds have these lengths.
    fn range(start: usize, end: usize) -> TxnRange {
        TxnRange { start: vec![1; start].into(), end: vec![1; end].into() }
    }

    #[test]
    fn an_error_names_the_path_of_its_field() {
        let put = |value: &'static str| Action::Put(PutAction { value: value.into() });
        let get = || Action::Get(GetAction {});
        let scan = TxnScan { range: Some(range(BOUND_BYTES_MAX + 1, 0)), ..TxnScan::default() };
        for (program, path) in [
            (compare(|it| it.subject = None), "compares[0].subject"),
            (compare(|it| it.subject = Some(Subject::Key("".into()))), "compares[0].key"),
            (compare(|it| it.subject = Some(Subject::Range(range(2, 1)))), "compares[0].range.end"),
            (compare(|it| it.relation = 99), "compares[0].relation"),
            (compare(|it| it.target = None), "compares[0].target"),
            (compare(|it| it.target = Some(Target::Value("long".into()))), "compares[0].value"),
            (then(None), "then[0].kind"),
            (then(Kind::Scan(scan)), "then[0].scan.range.start"),
            (then(Kind::DeleteRange(range(1, 1))), "then[0].delete_range.end"),
            (on_key(get(), |it| it.key.clear()), "then[0].key.key"),
            (on_key(get(), |it| it.action = None), "then[0].key.action"),
            (
                on_key(get(), |it| it.condition = Some(Condition::default())),
                "then[0].key.condition",
            ),
            (
                on_key(get(), |it| it.ttl = Duration::from_secs(9).try_into().ok()),
                "then[0].key.ttl",
            ),
            (on_key(put(""), |it| it.ttl = Some(Default::default())), "then[0].key.ttl"),
            (on_key(get(), |it| it.lease_id = 1), "then[0].key.lease_id"),
            (on_key(get(), |it| it.keep_ttl = true), "then[0].key.keep_ttl"),
            (on_key(put(""), |it| (it.keep_ttl, it.lease_id) = (true, 1)), "then[0].key.lease_id"),
            (on_key(put("long"), |_| ()), "then[0].key.put.value"),
            (on_key(Action::Check(CheckAction {}), |_| ()), "then[0].key.condition"),
        ] {
            let outer =
                Program { otherwise: then(Kind::Nested(program)).then, ..Program::default() };
            let Failure { field, message, .. } = check(&outer).unwrap_err();
            assert_eq!(field, format!("program.otherwise[0].nested.{path}"));
            assert!(message.starts_with(&format!("{field} ")), "{message}");
        }
        assert_eq!(check(&then(Kind::DeleteRange(range(0, BOUND_BYTES_MAX)))), Ok(()));
    }

    #[test]
    fn a_program_needs_a_key_or_a_range() {
        for program in [Program::default(), then(Kind::Nested(Program::default()))] {
            assert_eq!(check(&program).unwrap_err().field, "program");
        }
        assert_eq!(check(&compare(|_| ())), Ok(()));
    }
}
