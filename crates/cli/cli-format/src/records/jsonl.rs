//! JSON lines: one JSON object per line, with `key` and `value`, or `key_base64` and `value_base64`
//! for bytes that are not UTF-8. Every JSON output of kvctl has these names.

use std::collections::BTreeMap;
use std::io::{self, Write};

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::{from_base64, to_base64};
use crate::records::encoding::escape_json_controls;

/// Other fields are ignored, so that `scan -o json` can be loaded too.
#[derive(Default, Deserialize, Serialize)]
struct JsonRecord<V> {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<V>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
}

/// Parses a line into key, value and deadline.
pub fn parse(text: &[u8]) -> Result<(Vec<u8>, Vec<u8>, u64), String> {
    let line: JsonRecord<IgnoredAny> = object(text)
        .map_err(|error| format!("is not a JSON object with a key and a value: {error}"))?;
    let key = one_of("key", line.key, line.key_base64)?;
    let value = line.value.and_then(|_| value_text(text)).map(stored_text).transpose()?;
    let value = one_of("value", value, line.value_base64)?;
    Ok((key, value, line.expires_at_ms.unwrap_or(0)))
}

/// Returns the contents of a string, and any other JSON value as it is written. Parsing and
/// printing it would round numbers and drop repeated names.
fn stored_text(json: &[u8]) -> Result<String, String> {
    if json.starts_with(b"\"") {
        return serde_json::from_slice(json)
            .map_err(|error| format!("within the value: {}", describe(&error)));
    }
    String::from_utf8(json.to_vec()).map_err(|error| format!("within the value: {error}"))
}

/// Returns the text of the field `value` of a valid object. serde_json's `RawValue` would do this,
/// but its Cargo feature gives one field name a special meaning in all JSON that a node parses.
fn value_text(mut rest: &[u8]) -> Option<&[u8]> {
    loop {
        let (name, after_name) = split_item(rest)?;
        let (value, after_value) = split_item(after_name)?;
        if serde_json::from_slice::<String>(name).ok()? == "value" {
            return Some(value);
        }
        rest = after_value;
    }
}

/// Skips one `{`, `:` or `,`, and returns the name or value after it and the remaining text.
fn split_item(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let text = text.trim_ascii_start().get(1..)?.trim_ascii_start();
    let mut items = serde_json::Deserializer::from_slice(text).into_iter::<IgnoredAny>();
    items.next()?.ok()?;
    text.split_at_checked(items.byte_offset())
}

/// The fields of a record, and those that `get` and `scan` print about its origin.
const KNOWN_FIELDS: [&str; 11] = [
    "key",
    "key_base64",
    "value",
    "value_base64",
    "expires_at_ms",
    "found",
    "revision",
    "create_revision",
    "log_time_ms",
    "log_time_logical",
    "receipt",
];

/// Returns the fields of a line that its author may expect to have an effect, but that have none.
pub fn ignored_fields(text: &[u8]) -> impl Iterator<Item = String> + use<> {
    let fields: BTreeMap<String, IgnoredAny> = serde_json::from_slice(text).unwrap_or_default();
    fields.into_keys().filter(|name| !KNOWN_FIELDS.contains(&name.as_str()))
}

/// Parses a line that must be an object. Serde alone would also fill a struct from an array.
pub fn object<'a, T: Deserialize<'a>>(text: &'a [u8]) -> Result<T, String> {
    let advice = match text.trim_ascii() {
        [b'{'] => "jq -c . converts indented JSON",
        [b'{', ..] => return serde_json::from_slice(text).map_err(|error| describe(&error)),
        [b'[', ..] => "jq -c '.[]' converts an array",
        _ => "remove comments and other text",
    };
    Err(format!("expected one JSON object per line; {advice}"))
}

/// Returns the message of a JSON error without the parser's line number: the parser sees only one
/// line.
fn describe(error: &serde_json::Error) -> String {
    let text = escape_json_controls(&error.to_string());
    let place = format!(" at line {} column {}", error.line(), error.column());
    match text.strip_suffix(&place) {
        Some(what) => format!("{what} (column {})", error.column()),
        None => text,
    }
}

/// Returns the bytes of a field that is given either as text or in base64.
pub fn one_of(name: &str, text: Option<String>, base64: Option<String>) -> Result<Vec<u8>, String> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into_bytes()),
        (None, Some(base64)) => {
            from_base64(&base64).map_err(|error| format!("{name}_base64 is not base64: {error}"))
        }
        (None, None) => Err(format!("expected {name} or {name}_base64")),
        (Some(_), Some(_)) => Err(format!("expected only one of {name} and {name}_base64")),
    }
}

pub fn write(
    output: &mut impl Write,
    key: &[u8],
    value: &[u8],
    expires_at_ms: Option<u64>,
) -> io::Result<()> {
    let mut line = JsonRecord::<String> { expires_at_ms, ..JsonRecord::default() };
    match str::from_utf8(key) {
        Ok(text) => line.key = Some(text.to_owned()),
        Err(_) => line.key_base64 = Some(to_base64(key)),
    }
    match str::from_utf8(value) {
        Ok(text) => line.value = Some(text.to_owned()),
        Err(_) => line.value_base64 = Some(to_base64(value)),
    }
    serde_json::to_writer(&mut *output, &line)?;
    output.write_all(b"\n")
}
