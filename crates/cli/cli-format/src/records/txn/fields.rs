//! Strict reading of JSON objects, with errors that name the place, such as `then[2].limit`.

use std::collections::HashSet;
use std::fmt;

use bytes::Bytes;
use serde::de::{self, DeserializeOwned, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use crate::records::jsonl::one_of;

/// Parses JSON. Rejects duplicate fields, of which `Value` would silently keep the last.
pub fn parse_json(text: &str) -> serde_json::Result<Value> {
    serde_json::from_str::<UniqueFields>(text)?;
    serde_json::from_str(text)
}

/// The fields of an object that have not been read yet.
pub struct Fields {
    /// The path of the object; empty at the top level.
    path: String,
    rest: Map<String, Value>,
    /// The names that were asked for.
    known: Vec<String>,
}

impl Fields {
    pub fn new(value: Value, path: String) -> Result<Fields, String> {
        let fields = Fields { path, rest: Map::new(), known: Vec::new() };
        match value {
            Value::Object(rest) => Ok(Fields { rest, ..fields }),
            _ => Err(fields.error("expected a JSON object in braces; see kvctl txn --help")),
        }
    }

    /// Returns the fields that have not been read.
    pub fn rest(&self) -> &Map<String, Value> {
        &self.rest
    }

    /// Prefixes a message with the object's path.
    pub fn error(&self, message: impl fmt::Display) -> String {
        if self.path.is_empty() { message.to_string() } else { format!("{}: {message}", self.path) }
    }

    /// Reads an optional field. `null` is an error, because it usually comes from a failed lookup.
    pub fn take<T: DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>, String> {
        self.known.push(name.to_owned());
        let value = self.rest.remove(name).map(serde_json::from_value).transpose();
        value.map_err(|error| format!("{}: {error}", self.path_of(name)))
    }

    /// Reads an optional field that is given either as text or in base64.
    pub fn bytes(&mut self, name: &str) -> Result<Option<Bytes>, String> {
        match (self.take(name)?, self.take(&format!("{name}_base64"))?) {
            (None, None) => Ok(None),
            (text, base64) => {
                Ok(Some(one_of(name, text, base64).map_err(|e| self.error(e))?.into()))
            }
        }
    }

    /// Reads an optional list of objects.
    pub fn list<T>(
        &mut self,
        name: &str,
        read: fn(Fields) -> Result<T, String>,
    ) -> Result<Vec<T>, String> {
        let (items, path) = (self.take::<Vec<Value>>(name)?, self.path_of(name));
        let items = items.into_iter().flatten().enumerate();
        items.map(|(index, item)| read(Fields::new(item, format!("{path}[{index}]"))?)).collect()
    }

    /// Fails if a field has not been read.
    pub fn reject_unknown(&mut self) -> Result<(), String> {
        let Some(name) = self.rest.keys().next() else { return Ok(()) };
        self.known.retain(|name| !name.ends_with("_base64"));
        Err(self.error(format!("unknown field `{name}`, expected {}", self.known.join(", "))))
    }

    fn path_of(&self, name: &str) -> String {
        if self.path.is_empty() { name.to_owned() } else { format!("{}.{name}", self.path) }
    }
}

/// Any JSON value in which no object has a field twice.
struct UniqueFields;

impl<'de> Deserialize<'de> for UniqueFields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(UniqueFields)
    }
}

macro_rules! accept_scalars {
    ($($method:ident($($type:ty)?)),+) => {$(
        fn $method<E>(self $(, _: $type)?) -> Result<Self, E> {
            Ok(self)
        }
    )+};
}

impl<'de> Visitor<'de> for UniqueFields {
    type Value = Self;

    accept_scalars!(visit_unit(), visit_bool(bool), visit_str(&str));
    accept_scalars!(visit_i64(i64), visit_u64(u64), visit_f64(f64));

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self, A::Error> {
        while items.next_element::<Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self, A::Error> {
        let mut names = HashSet::<String>::new();
        while let Some(name) = fields.next_key()? {
            if let Some(name) = names.replace(name) {
                return Err(de::Error::custom(format!("duplicate field `{name}`")));
            }
            fields.next_value::<Self>()?;
        }
        Ok(self)
    }
}
