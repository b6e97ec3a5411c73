//! Rewrites the JSON that etcd's gateway tolerates into the form that the decoder takes.
//!
//! It also rejects what the decoder would accept with another meaning: plain text as base64 without
//! padding, and an unknown name as an enum's default.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value};
use tonic::Status;

pub(super) fn message(input: &mut Value, kind: &MessageDescriptor) -> Result<(), Status> {
    if input.is_null() {
        *input = Map::new().into();
    }
    let Value::Object(fields) = input else { return Ok(()) };
    let find =
        |name: &str| kind.get_field_by_name(name).or_else(|| kind.get_field_by_json_name(name));
    fields.retain(|_, value| !value.is_null());
    // Scripts fill in every operand of etcd's compare, where an empty one is like an absent one.
    let is_choice = |name: &str| find(name).is_some_and(|it| it.containing_oneof().is_some());
    if kind.package_name() == "etcdserverpb"
        && fields.keys().filter(|name| is_choice(name)).count() > 1
    {
        fields.retain(|name, it| !(is_choice(name) && (*it == 0 || *it == "0" || *it == "")));
    }
    for (name, given) in fields {
        match (find(name), given) {
            (Some(field), Value::Array(all)) if field.is_list() => {
                all.iter_mut().try_for_each(|it| value(it, name, &field))?;
            }
            (Some(field), given) => value(given, name, &field)?,
            (None, _) => {}
        }
    }
    Ok(())
}

fn value(given: &mut Value, name: &str, field: &FieldDescriptor) -> Result<(), Status> {
    let wrong =
        |expected: &str| Status::invalid_argument(format!("in JSON, {name} must be {expected}"));
    match (field.kind(), &mut *given) {
        (Kind::Message(nested), _) => message(given, &nested)?,
        (Kind::Bytes, Value::String(text)) => {
            // The program base64 wraps its lines.
            text.retain(|c| c != '\n' && c != '\r');
            if !is_base64(text) {
                return Err(wrong("in base64, with padding"));
            }
        }
        (Kind::Bytes, Value::Array(numbers)) => {
            let bytes: Option<Vec<u8>> =
                numbers.iter().map(|it| it.as_u64()?.try_into().ok()).collect();
            *given = STANDARD.encode(bytes.ok_or_else(|| wrong("in base64"))?).into();
        }
        (Kind::Int64 | Kind::Uint64, Value::String(text)) => *text = text.trim().to_owned(),
        (Kind::Enum(of), Value::String(text)) if of.get_value_by_name(text).is_none() => {
            let names: Vec<String> = of.values().map(|it| it.name().to_owned()).collect();
            let unknown = |_| wrong(&format!("one of {}", names.join(", ")));
            *given = text.parse::<i32>().map_err(unknown)?.into();
        }
        _ => {}
    }
    Ok(())
}

fn is_base64(text: &str) -> bool {
    let is_digit = |byte: u8| byte.is_ascii_alphanumeric() || b"+/-_".contains(&byte);
    text.len().is_multiple_of(4) && text.trim_end_matches('=').bytes().all(is_digit)
}
