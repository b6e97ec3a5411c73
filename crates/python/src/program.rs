//! The compares, operations and results of one-shot transactions.

use bytes::Bytes;
use pyo3::prelude::*;
use quorate_client::api::compare::{Subject, Target};
use quorate_client::api::txn_result::Kind;
use quorate_client::api::{self, Relation, TxnOperation, TxnResult};
use quorate_client::txn;

use crate::arguments::{
    Data, Lifetime, Number, Range, Seconds, choose, invalid, keeping_ttl, row_limit, with,
};
use crate::row;

const RELATIONS: [(&str, Relation); 6] = [
    ("==", Relation::Equal),
    ("!=", Relation::NotEqual),
    ("<", Relation::Less),
    ("<=", Relation::LessOrEqual),
    (">", Relation::Greater),
    (">=", Relation::GreaterOrEqual),
];

#[derive(Clone)]
#[pyclass(frozen, from_py_object, module = "quorate._native")]
pub struct Compare(pub api::Compare);

#[pymethods]
impl Compare {
    #[new]
    fn new(
        subject: &Bound<'_, PyAny>,
        quantity: &str,
        relation: &str,
        operand: &Bound<'_, PyAny>,
    ) -> PyResult<Compare> {
        let subject = match quantity {
            "count" => Subject::Range(subject.extract::<Range>()?.0),
            _ => Subject::Key(subject.extract::<Data>()?.0),
        };
        let target = match quantity {
            "value" => Target::Value(operand.extract::<Data>()?.0),
            "number" => Target::Number(operand.extract()?),
            "revision" => Target::Revision(operand.extract::<Number>()?.0),
            "count" | "present" => Target::Count(operand.extract::<Number>()?.0),
            _ => return invalid(format!("cannot compare {quantity}")),
        };
        let relation = choose("the relation", relation, &RELATIONS)?.into();
        Ok(Compare(api::Compare { subject: Some(subject), relation, target: Some(target) }))
    }
}

#[derive(Clone)]
#[pyclass(frozen, from_py_object, module = "quorate._native")]
pub struct Operation(pub TxnOperation);

#[pymethods]
impl Operation {
    #[staticmethod]
    fn get(key: Data) -> Operation {
        Operation(txn::get(key.0).into())
    }

    #[staticmethod]
    fn put(key: Data, value: Data, lifetime: Lifetime) -> Operation {
        let (ttl, keep_ttl, lease) = lifetime;
        let put = keeping_ttl!(txn::put(key.0, value.0), keep_ttl);
        Operation(with!(put, ttl: ttl, lease: lease).into())
    }

    #[staticmethod]
    fn increment(key: Data, by: i64, lifetime: Lifetime) -> Operation {
        let (ttl, keep_ttl, lease) = lifetime;
        let increment = keeping_ttl!(txn::increment(key.0, by), keep_ttl);
        Operation(with!(increment, ttl: ttl, lease: lease).into())
    }

    #[staticmethod]
    fn expire(key: Data, ttl: Option<Seconds>, keep_ttl: bool) -> Operation {
        Operation(keeping_ttl!(txn::expire(key.0, ttl.map(|it| it.0)), keep_ttl).into())
    }

    #[staticmethod]
    fn delete(key: Data) -> Operation {
        Operation(txn::delete(key.0).into())
    }

    #[staticmethod]
    fn delete_range(range: Range) -> Operation {
        Operation(txn::delete_range(range.0))
    }

    #[staticmethod]
    fn scan(range: Range, limit: Option<Number>, reverse: bool) -> PyResult<Operation> {
        let scan = txn::scan(range.0).limit(row_limit(limit)?);
        Ok(Operation(if reverse { scan.reverse() } else { scan }.into()))
    }
}

#[derive(IntoPyObject)]
pub enum OperationResult {
    Key { found: bool, value: Bytes, number: i64, omitted: bool },
    Scan { rows: Vec<row::Entry>, omitted: bool },
    Range { deleted: u64 },
}

pub fn result(result: TxnResult) -> Option<OperationResult> {
    Some(match result.kind? {
        Kind::Key(api::BatchResult { found, value, number, value_omitted, .. }) => {
            OperationResult::Key { found, value, number, omitted: value_omitted }
        }
        Kind::Scan(scan) => {
            let rows = scan.rows.into_iter().map(row::entry).collect();
            OperationResult::Scan { rows, omitted: scan.rows_omitted }
        }
        Kind::DeleteRange(deleted) => OperationResult::Range { deleted },
        Kind::Nested(_) => return None,
    })
}
