//! Converts the JSON form of a transaction into a program.

mod fields;

use quorate_client::api::compare::{Subject, Target};
use quorate_client::api::txn_operation::Kind;
use quorate_client::api::{Compare, Program, Relation, TxnOperation, TxnRange, TxnScan};
use quorate_client::limits::TXN_DEPTH_MAX;
use quorate_client::txn;
use quorate_tls::text;
use serde_json::Value;

use self::fields::{Fields, parse_json};
use crate::records::batch;
use crate::records::encoding::escape_json_controls;

const NO_RANGE: &str = r#"expected prefix, start or end; "prefix": "" selects all keys"#;

/// Parses a whole input file.
pub fn document(input: &[u8]) -> Result<Program, String> {
    let text = text::decode(input).map_err(|error| format!("cannot read the input: {error}"))?;
    if text::trim(&text).is_empty() {
        return Err("the input contains no transaction".into());
    }
    let parsed = read_json(&text).and_then(|json| program(Fields::new(json, String::new())?));
    match parsed.map_err(|error| escape_json_controls(&error))? {
        program if program == Program::default() => {
            Err("the transaction has no compare and no operation".into())
        }
        program => Ok(program),
    }
}

/// Returns whether a `delete_range` of a valid input has an empty prefix or bound. The program does
/// not tell that from a bound that was left out.
#[must_use]
pub fn deletes_with_empty_bound(input: &[u8]) -> bool {
    fn has_one(value: &Value) -> bool {
        let is_empty =
            |name: &str| value[name] == "" || value[format!("{name}_base64").as_str()] == "";
        let branches = ["then", "else"].into_iter().filter_map(|name| value[name].as_array());
        (value["op"] == "delete_range" && ["prefix", "start", "end"].into_iter().any(is_empty))
            || branches.flatten().any(has_one)
    }
    let text = text::decode(input).ok();
    text.and_then(|text| read_json(&text).ok()).is_some_and(|json| has_one(&json))
}

fn read_json(text: &str) -> Result<Value, String> {
    // Leading lines stay, so that errors have the right line numbers.
    parse_json(text.trim_end().trim_end_matches('\x1a')).map_err(|error| syntax_error(&error))
}

fn syntax_error(error: &serde_json::Error) -> String {
    if error.to_string().starts_with("recursion limit") {
        return format!(
            "the transaction is nested too deeply; the limit is {TXN_DEPTH_MAX} levels"
        );
    }
    format!("the input is not one valid JSON object: {error}")
}

fn program(mut fields: Fields) -> Result<Program, String> {
    let compares = fields.list("if", compare)?;
    let (then, otherwise) = (fields.list("then", operation)?, fields.list("else", operation)?);
    fields.reject_unknown()?;
    Ok(Program { compares, then, otherwise })
}

fn compare(mut fields: Fields) -> Result<Compare, String> {
    let subjects =
        [fields.bytes("key")?.map(Subject::Key), range(&mut fields)?.map(Subject::Range)];
    let (relation, exists) = (relation(&mut fields)?, fields.take::<bool>("exists")?);
    let targets = [
        fields.bytes("value")?.map(Target::Value),
        fields.take("number")?.map(Target::Number),
        fields.take("revision")?.map(Target::Revision),
        fields.take("create_revision")?.map(Target::CreateRevision),
        log_time(&mut fields)?.map(Target::LogTime),
        fields.take("count")?.map(Target::Count),
        lease_id(&mut fields)?.map(Target::LeaseId),
        exists.map(|_| Target::Count(0)),
    ];
    fields.reject_unknown()?;
    let relation = match (exists, relation) {
        (Some(_), Some(_)) => return Err(fields.error("relation is not allowed with exists")),
        (Some(true), None) => Relation::Greater,
        (_, relation) => relation.unwrap_or(Relation::Equal),
    };
    match (exactly_one(subjects), exactly_one(targets)) {
        (None, _) => Err(fields.error("expected either a key or a range (prefix, start, end)")),
        (_, None) => Err(fields.error(
            "expected exactly one of value, number, revision, create_revision, log_time_ms, \
             lease_id, count and exists",
        )),
        (subject, target) => Ok(Compare { subject, relation: relation.into(), target }),
    }
}

fn exactly_one<T>(options: impl IntoIterator<Item = Option<T>>) -> Option<T> {
    let mut given = options.into_iter().flatten();
    given.next().filter(|_| given.next().is_none())
}

fn relation(fields: &mut Fields) -> Result<Option<Relation>, String> {
    let Some(name) = fields.take::<String>("relation")? else { return Ok(None) };
    Ok(Some(match name.as_str() {
        "=" | "==" => Relation::Equal,
        "!=" => Relation::NotEqual,
        "<" => Relation::Less,
        "<=" => Relation::LessOrEqual,
        ">" => Relation::Greater,
        ">=" => Relation::GreaterOrEqual,
        _ => {
            let message = format!("unknown relation `{name}`, expected =, !=, <, <=, > or >=");
            return Err(fields.error(message));
        }
    }))
}

/// Reads the lease of a compare, where 0 stands for none.
fn lease_id(fields: &mut Fields) -> Result<Option<u64>, String> {
    match fields.take::<Value>("lease_id")? {
        None => Ok(None),
        Some(id) if id == 0 || id == "0" => Ok(Some(0)),
        Some(id) => batch::lease_id(&id).map(Some).map_err(|error| fields.error(error)),
    }
}

/// Reads a log time in the two parts that JSON output has.
fn log_time(fields: &mut Fields) -> Result<Option<u64>, String> {
    match (fields.take::<u64>("log_time_ms")?, fields.take::<u16>("log_time_logical")?) {
        (None, None) => Ok(None),
        (None, Some(_)) => Err(fields.error("log_time_logical needs log_time_ms")),
        (Some(ms), _) if ms >= 1 << 48 => Err(fields.error("log_time_ms must be less than 2^48")),
        (Some(ms), logical) => Ok(Some(ms << 16 | u64::from(logical.unwrap_or(0)))),
    }
}

fn range(fields: &mut Fields) -> Result<Option<TxnRange>, String> {
    let range = match (fields.bytes("prefix")?, fields.bytes("start")?, fields.bytes("end")?) {
        (None, None, None) => return Ok(None),
        (Some(prefix), None, None) => txn::prefix(prefix),
        (Some(_), ..) => return Err(fields.error("prefix cannot be combined with start or end")),
        (None, Some(start), Some(end)) if !end.is_empty() && end <= start => {
            return Err(fields.error("end must be greater than start"));
        }
        (None, start, end) => txn::range(start.unwrap_or_default(), end.unwrap_or_default()),
    };
    Ok(Some(range.into()))
}

fn operation(mut fields: Fields) -> Result<TxnOperation, String> {
    let has_branch = ["then", "else"].iter().any(|name| fields.rest().contains_key(*name));
    let kind = match fields.take::<String>("op")?.as_deref() {
        Some("scan") => Kind::Scan(scan(fields)?),
        Some("delete_range") => Kind::DeleteRange(required_range(fields)?),
        Some("txn") => Kind::Nested(program(fields)?),
        None if has_branch => Kind::Nested(program(fields)?),
        Some(op) if batch::is_operation(op) => {
            let mut object = Value::Object(fields.rest().clone());
            object["op"] = op.into();
            Kind::Key(batch::operation_from(&object).map_err(|error| fields.error(error))?)
        }
        _ => {
            let names = "put, delete, increment, expire, check, get, scan, delete_range or txn";
            return Err(fields.error(format!("op must be {names}")));
        }
    };
    Ok(TxnOperation { kind: Some(kind) })
}

fn scan(mut fields: Fields) -> Result<TxnScan, String> {
    Ok(TxnScan {
        limit: fields.take("limit")?.map_or(0, std::num::NonZeroU64::get),
        reverse: fields.take("reverse")?.unwrap_or(false),
        keys_only: fields.take("keys_only")?.unwrap_or(false),
        count_only: fields.take("count_only")?.unwrap_or(false),
        range: Some(required_range(fields)?),
    })
}

/// Reads the range that the remaining fields must consist of.
fn required_range(mut fields: Fields) -> Result<TxnRange, String> {
    let range = range(&mut fields)?;
    fields.reject_unknown()?;
    range.ok_or_else(|| fields.error(NO_RANGE))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const EVERYTHING: &str = r#"{
        "if": [{"key": "é", "value": "1"},
               {"key_base64": "/w==", "relation": "!=", "value_base64": "AA=="},
               {"key": "a", "relation": "<", "number": -1},
               {"prefix": "a", "relation": "<=", "revision": 2},
               {"start": "a", "relation": ">", "create_revision": 3},
               {"end": "b", "relation": ">=", "log_time_ms": 1, "log_time_logical": 2},
               {"start": "a", "end": "b", "count": 4},
               {"key": "a", "lease_id": 0},
               {"key": "a", "lease_id": "9007199254740993"},
               {"key": "a", "exists": true}],
        "then": [{"op": "put", "key": "a", "value": "", "ttl": "1m", "if_absent": true},
                 {"op": "put", "key": "b", "value": "", "lease_id": 9007199254740993},
                 {"op": "scan", "prefix": "", "limit": 2, "reverse": true, "keys_only": true},
                 {"op": "txn", "if": [{"key": "a", "exists": false}]}],
        "else": [{"else": [{"op": "delete_range", "prefix": "p"}]}]
    }"#;

    #[test]
    fn every_compare_and_operation_is_parsed() {
        let expected = txn::program()
            .when(txn::key("é").value().eq("1"))
            .when(txn::key(vec![0xff]).value().ne("\0"))
            .when(txn::key("a").number().lt(-1))
            .when(txn::range("a", "b").revision().le(2))
            .when(txn::range("a", "").create_revision().gt(3))
            .when(txn::range("", "b").log_time().ge(65_538))
            .when(txn::range("a", "b").count().eq(4))
            .when(txn::key("a").lease().eq(0))
            .when(txn::key("a").lease().eq((1 << 53) + 1))
            .when(txn::key("a").count().gt(0))
            .then(txn::put("a", "").ttl(Duration::from_secs(60)).if_absent())
            .then(txn::put("b", "").lease((1 << 53) + 1))
            .then(txn::scan(txn::range("", "")).limit(2).reverse().keys_only())
            .then(txn::program().when(txn::key("a").is_absent()))
            .otherwise(txn::program().otherwise(txn::delete_range(txn::range("p", "q"))));
        assert_eq!(document(EVERYTHING.as_bytes()), Ok(expected.build()));
    }

    #[test]
    fn files_saved_on_windows_mean_the_same() {
        let expected = document(EVERYTHING.as_bytes()).unwrap();
        let text = format!("\u{feff}{}\r\n\x1a", EVERYTHING.replace('\n', "\r\n"));
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(document(text.as_bytes()).unwrap(), expected);
        assert_eq!(document(&utf16).unwrap(), expected);
    }

    #[test]
    fn an_error_names_its_place() {
        let deep = r#"{"then": ["#.repeat(1_000);
        for (text, part) in [
            (" \n", "contains no transaction"),
            ("{}", "no compare and no operation"),
            ("[]", "expected a JSON object"),
            ("{}\n{}", "trailing characters at line 2"),
            ("\n{\"if\": [],\n\"if\": []}", "duplicate field `if` at line 3"),
            (r#"{"then": [{"key": "a", "key": "b"}]}"#, "duplicate field `key` at line 1"),
            (r#"{"iff": []}"#, "unknown field `iff`, expected if, then, else"),
            (r#"{"\u001b": []}"#, r"unknown field `\u001b`"),
            (r#"{"if": null}"#, "if: invalid type: null"),
            (r#"{"if": [{"key": "a", "valu": ""}]}"#, "if[0]: unknown field `valu`"),
            (r#"{"if": [{"key": "a", "value": 1}]}"#, "if[0].value: invalid type: integer"),
            (r#"{"if": [{"key": "a", "value": "", "count": 1}]}"#, "if[0]: expected exactly one"),
            (r#"{"if": [{"key": "a", "end": "b", "count": 1}]}"#, "if[0]: expected either a key"),
            (r#"{"if": [{"relation": "=>"}]}"#, "if[0]: unknown relation `=>`"),
            (r#"{"else": [{"then": [{"op": "set"}]}]}"#, "else[0].then[0]: op must be put"),
            (r#"{"then": [{"op": "delete_range"}]}"#, "then[0]: expected prefix, start or end"),
            (r#"{"then": [{"op": "delete_range", "end": null}]}"#, "then[0].end: invalid type"),
            (r#"{"then": [{"op": "scan", "start": "b", "end": "a"}]}"#, "then[0]: end must be"),
            (r#"{"then": [{"op": "del", "key": "a", "ttl": "1s"}]}"#, "ttl is not allowed"),
            (r#"{"then": [{"op": "incr", "key": "a", "ttl": null}]}"#, "then[0]: ttl is null"),
            (r#"{"then": [{"op": "incr", "key": "a", "ttl": 0}]}"#, "ttl: must be from 1s"),
            (r#"{"then": [{"op": "incr", "key": "a", "lease_id": null}]}"#, "lease_id is null"),
            (r#"{"then": [{"op": "incr", "key": "a", "lease_id": 1e18}]}"#, "the decimal id"),
            (r#"{"then": [{"op": "incr", "key": "a", "lease_id": 1, "ttl": "1s"}]}"#, "only one"),
            (&deep, "the limit is 8 levels"),
        ] {
            let error = document(text.as_bytes()).unwrap_err();
            assert!(error.contains(part), "{text}: {error}");
        }
    }
}
