//! Converts any message of the API to JSON, with the conventions of [`json`](super::json).

use std::sync::LazyLock;

use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, ReflectMessage, Value as Field};
use serde_json::Value;

use super::json::Object;

static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(quorate_proto::FILE_DESCRIPTOR_SET).expect("they compiled")
});

/// Converts a message whose type has this name. A duration gets the suffix `_ms`.
///
/// # Panics
/// If the name is wrong.
pub fn to_json(name: &str, message: &impl Message) -> Value {
    let kind = DESCRIPTORS.get_message_by_name(&format!("quorate.v1.{name}"));
    let message = kind.and_then(|it| DynamicMessage::decode(it, &message.encode_to_vec()[..]).ok());
    object(&message.expect("the message has the named type"))
}

fn object(message: &DynamicMessage) -> Value {
    let kind = message.descriptor();
    let fields = kind.fields().filter(|it| !it.supports_presence() || message.has_field(it));
    let object = fields.fold(Object::new(), |object, field| {
        match (field.name(), &*message.get_field(&field)) {
            ("key", Field::Bytes(key)) => object.with_bytes("key", key),
            ("prefix", Field::Bytes(prefix)) if kind.name() == "LoadSource" => {
                object.with_bytes("prefix", prefix)
            }
            ("log_time", Field::U64(time)) => object.with_log_time(*time),
            ("lease_ids", Field::List(ids)) => {
                let ids = ids.iter().filter_map(Field::as_u64).map(|id| id.to_string());
                object.with("lease_ids", Value::from_iter(ids))
            }
            (name, Field::Message(it)) if it.descriptor().name() == "Duration" => {
                let micros =
                    it.transcode_to().map_or(0, |it| super::wire::std_duration(&it).as_micros());
                object.with(&format!("{name}_ms"), micros as f64 / 1e3)
            }
            (name, other) => object.with(name, value(other, &field.kind())),
        }
    });
    object.into()
}

fn value(field: &Field, kind: &Kind) -> Value {
    match field {
        Field::Bool(it) => (*it).into(),
        Field::I32(it) => (*it).into(),
        Field::I64(it) => (*it).into(),
        Field::U32(it) => (*it).into(),
        Field::U64(it) => (*it).into(),
        Field::F32(it) => ((f64::from(*it) * 1e3).round() / 1e3).into(),
        Field::F64(it) => (*it).into(),
        Field::String(it) => it.as_str().into(),
        Field::Bytes(it) => hex::encode(it).into(),
        Field::EnumNumber(number) => {
            variant(kind, *number).map_or_else(|| (*number).into(), Value::from)
        }
        Field::Message(it) => object(it),
        Field::List(all) => all.iter().map(|it| value(it, kind)).collect(),
        Field::Map(all) => {
            let mut map: Value =
                all.iter().filter_map(|(key, it)| Some((key.as_str()?, value(it, kind)))).collect();
            map.sort_all_objects();
            map
        }
    }
}

/// Returns `link_lost` for `EVENT_KIND_LINK_LOST`.
fn variant(kind: &Kind, number: i32) -> Option<String> {
    let kind = kind.as_enum()?;
    let words = kind.name().matches(char::is_uppercase).count();
    Some(kind.get_value(number)?.name().splitn(words + 1, '_').last()?.to_lowercase())
}
