//! The OpenAPI document, from the method table, the descriptors and the tables of parameters.

use std::sync::LazyLock;

use bytes::Bytes;
use prost_reflect::{FieldDescriptor, FileDescriptor, Kind};
use quorate_proto::method::Method;
use quorate_proto::version::VERSION;
use serde_json::{Value, json};

use crate::json::{CLIENT_API, unary};
use crate::query::{self, Parameters};
use crate::response::JSON;
use crate::retry::{IDEMPOTENCY_KEY, session_field};

pub(crate) static DOCUMENT: LazyLock<Bytes> = LazyLock::new(|| {
    let document = json!({
        "openapi": "3.1.0",
        "info": { "title": "Quorate", "version": VERSION },
        "security": [{}, { "token": [] }],
        "paths": paths(),
        "components": {
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
            "schemas": schemas(),
        },
    });
    document.to_string().into()
});

fn paths() -> Value {
    let mut paths = plain_paths();
    for (id, method) in Method::ALL.iter().filter_map(|it| Some((*it, unary(*it)?))) {
        let about = comment(&method.parent_file(), method.path());
        let mut post = operation(
            method.name(),
            &about,
            query::RPC,
            &content(JSON, &reference(method.output().name())),
        );
        if session_field(id).is_some() {
            add_idempotency_key(&mut post);
        }
        let service = method.parent_service();
        post["tags"] = json!([service.name()]);
        post["requestBody"] =
            json!({ "content": content(JSON, &reference(method.input().name())) });
        paths[format!("/v1/rpc/{}/{}", service.name(), method.name())]["post"] = post;
    }
    paths
}

fn plain_paths() -> Value {
    let value =
        content("application/octet-stream", &json!({ "type": "string", "format": "binary" }));
    let [written, page] = ["HttpWrite", "HttpPage"].map(|it| content(JSON, &reference(it)));
    let events = content("text/event-stream", &json!({ "type": "string" }));
    let mut get = operation("GetKey", "Reads a key. The ETag is its revision.", query::GET, &value);
    get["responses"]["304"] = json!({ "description": "If-None-Match has the revision." });
    let mut put = operation("PutKey", "Writes a key.", query::PUT, &written);
    put["requestBody"] = json!({ "content": value });
    put["responses"]["201"] = json!({ "description": "The key is new.", "content": written });
    let mut delete = operation("DeleteKey", "Deletes a key.", query::DELETE, &written);
    let mut patch = operation("ExpireKey", "Sets or removes a TTL.", query::PATCH, &written);
    for write in [&mut put, &mut patch, &mut delete] {
        add_idempotency_key(write);
    }
    let (about, count) =
        ("Deletes the keys with a prefix.", content(JSON, &reference("HttpDeleted")));
    let delete_prefix = operation("DeletePrefix", about, query::DELETE_PREFIX, &count);
    let mut watch = operation("WatchKeys", "Streams changes.", query::WATCH, &events);
    watch["responses"]["204"] = json!({ "description": "The watch of an EventSource has ended." });
    json!({
        "/v1/kv/{key}": {
            "parameters": [
                parameter("key", "path", "The key."),
                parameter("If-Match", "header", "ETags, or * if the key must exist."),
                parameter("If-None-Match", "header", "ETags, or * if the key must be absent."),
            ],
            "get": get,
            "put": put,
            "patch": patch,
            "delete": delete,
        },
        "/v1/kv": {
            "get": operation("ListPage", "Lists keys in order.", query::LIST, &page),
            "delete": delete_prefix,
        },
        "/v1/watch": {
            "parameters": [parameter("Last-Event-ID", "header", "Resume after this event.")],
            "get": watch,
        },
    })
}

fn operation(id: &str, description: &str, parameters: Parameters, success: &Value) -> Value {
    let parameters = parameters.iter().copied().flatten().map(|it| parameter(it.0, "query", it.1));
    let failure = content(JSON, &reference("HttpError"));
    json!({
        "operationId": id,
        "tags": ["Keys"],
        "description": description,
        "parameters": Value::from_iter(parameters),
        "responses": {
            "200": { "description": "Success.", "content": success },
            "default": { "description": "Failure.", "content": failure },
        },
    })
}

fn add_idempotency_key(operation: &mut Value) {
    let about = "A unique name for this write. For 10 minutes, a repeat gets the first result.";
    if let Some(parameters) = operation["parameters"].as_array_mut() {
        parameters.push(parameter(IDEMPOTENCY_KEY, "header", about));
    }
    operation["responses"]["422"] = json!({
        "description": "The Idempotency-Key was used for a different write.",
        "content": content(JSON, &reference("HttpError")),
    });
}

fn parameter(name: &str, place: &str, description: &str) -> Value {
    json!({
        "name": name,
        "in": place,
        "required": place == "path",
        "description": description,
        "schema": { "type": "string" },
    })
}

fn content(media_type: &str, schema: &Value) -> Value {
    json!({ media_type: { "schema": schema } })
}

fn reference(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

fn array(items: &Value) -> Value {
    json!({ "type": "array", "items": items })
}

/// An object with these string properties, separated by spaces, and others.
fn object(strings: &str, mut properties: Value) -> Value {
    strings.split_whitespace().for_each(|name| properties[name] = json!({ "type": "string" }));
    json!({ "type": "object", "properties": properties })
}

fn schemas() -> Value {
    let row = "key key_base64 value value_base64 revision create_revision time expires_at_ms \
        lease_id";
    let [keys, prefixes] = [row, "prefix prefix_base64"].map(|it| array(&object(it, json!({}))));
    let mut schemas = json!({
        "HttpError": object("request_id", json!({ "error": reference("Failure") })),
        "HttpWrite": object("revision", json!({ "found": { "type": "boolean" } })),
        "HttpDeleted": object("deleted", json!({})),
        "HttpPage": object("next at", json!({ "keys": keys, "prefixes": prefixes })),
    });
    for message in CLIENT_API
        .all_messages()
        .filter(|it| it.package_name() == "quorate.v1" && !it.is_map_entry())
    {
        let schema = &mut schemas[message.name()];
        *schema =
            object("", message.fields().map(|it| (it.name().to_owned(), field(&it))).collect());
        schema["description"] = comment(&message.parent_file(), message.path()).into();
    }
    for kind in CLIENT_API.all_enums() {
        let names = Value::from_iter(kind.values().map(|it| it.name().to_owned()));
        let about = comment(&kind.parent_file(), kind.path());
        schemas[kind.name()] = json!({ "type": "string", "enum": names, "description": about });
    }
    schemas
}

fn field(field: &FieldDescriptor) -> Value {
    let mut schema = match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            let values = schema_of(entry.map_entry_value_field().kind());
            json!({ "type": "object", "additionalProperties": values })
        }
        kind if field.is_list() => array(&schema_of(kind)),
        kind => schema_of(kind),
    };
    schema["description"] = comment(&field.parent_file(), field.path()).into();
    schema
}

fn schema_of(kind: Kind) -> Value {
    let (kind, format) = match kind {
        Kind::Message(it) if it.name() == "Duration" => {
            return json!({ "type": "string", "pattern": r"^-?[0-9]+(\.[0-9]{1,9})?s$" });
        }
        Kind::Message(it) if it.name() == "Timestamp" => ("string", "date-time"),
        Kind::Message(it) => return reference(it.name()),
        Kind::Enum(it) => return reference(it.name()),
        Kind::Bool => return json!({ "type": "boolean" }),
        Kind::String => return json!({ "type": "string" }),
        Kind::Bytes => ("string", "byte"),
        Kind::Double | Kind::Float => ("number", "double"),
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => ("integer", "int32"),
        Kind::Uint32 | Kind::Fixed32 => ("integer", "int64"),
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => ("string", "int64"),
        Kind::Uint64 | Kind::Fixed64 => ("string", "uint64"),
    };
    json!({ "type": kind, "format": format })
}

/// Returns the comment of an item of a `.proto` file, on one line.
fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let mut locations =
        file.file_descriptor_proto().source_code_info.iter().flat_map(|it| &it.location);
    let text = locations.find(|it| it.path == path).map_or("", |it| it.leading_comments());
    Vec::from_iter(text.split_whitespace()).join(" ")
}
