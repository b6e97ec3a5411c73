//! The lists and nested messages of each request, and how many elements a list may have.

use std::collections::{BTreeMap, HashMap};
use std::sync::LazyLock;

use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use quorate_proto::FILE_DESCRIPTOR_SET_ALL;
use quorate_proto::etcd::EtcdError;
use quorate_proto::limits::{
    BATCH_OPERATIONS_MAX, CRDT_CHANGES_MAX, IMPORT_ROWS_MAX, KEEP_ALIVE_IDS_MAX, REQUEST_BYTES_MAX,
    TXN_STEPS_MAX,
};
use quorate_proto::v1::{Failure, Reason};
use quorate_router::validate::over_limit;

/// The most elements that are decoded for one field, over all its occurrences in a request. The
/// handlers enforce lower limits exactly.
pub(super) const ELEMENTS_MAX: usize = 32_768;

/// The most operations in a frame of a Pipeline, far above its credit. Each needs a response.
pub(super) const FRAME_OPERATIONS_MAX: usize = 4_096;

/// Every message type and method under `proto/`.
pub(super) static SCHEMA: LazyLock<Schema> = LazyLock::new(Schema::load);

/// The fields of a message type that are lists or messages, by number.
pub(super) type Fields = BTreeMap<u64, Field>;

pub(super) struct Schema {
    pub messages: Vec<Fields>,
    /// For the path of each method, the index of its request in `messages`.
    pub requests: HashMap<String, usize>,
}

pub(super) struct Field {
    /// The name with its package and message.
    pub name: String,
    pub is_list: bool,
    pub content: Content,
}

/// What follows the length of a field.
#[derive(Clone, Copy)]
pub(super) enum Content {
    /// A message, by its index in [`Schema::messages`].
    Message(usize),
    /// Packed varints.
    Varints,
    /// Bytes that do not grow when they are decoded.
    Opaque,
}

impl Schema {
    fn load() -> Self {
        let set = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET_ALL).expect("they compiled");
        let mut types = BTreeMap::new();
        for file in &set.file {
            collect(&format!(".{}", file.package()), &file.message_type, &mut types);
        }
        let indexes: HashMap<&str, usize> = types.keys().map(String::as_str).zip(0..).collect();
        let messages = types.iter().map(|(name, message)| {
            message.field.iter().filter_map(|field| Field::of(name, field, &indexes)).collect()
        });
        let mut requests = HashMap::new();
        for file in &set.file {
            for service in &file.service {
                requests.extend(service.method.iter().map(|method| {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    (path, indexes[method.input_type()])
                }));
            }
        }
        Self { messages: messages.collect(), requests }
    }
}

fn collect<'a>(
    scope: &str,
    messages: &'a [DescriptorProto],
    types: &mut BTreeMap<String, &'a DescriptorProto>,
) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        collect(&name, &message.nested_type, types);
        types.insert(name, message);
    }
}

impl Field {
    fn of(
        message: &str,
        field: &FieldDescriptorProto,
        indexes: &HashMap<&str, usize>,
    ) -> Option<(u64, Self)> {
        use Type::{Bool, Enum, Int32, Int64, Sint32, Sint64, Uint32, Uint64};
        let is_list = field.label() == Label::Repeated;
        let content = match field.r#type() {
            Type::Message => Content::Message(indexes[field.type_name()]),
            _ if !is_list => return None,
            Bool | Enum | Int32 | Int64 | Sint32 | Sint64 | Uint32 | Uint64 => Content::Varints,
            _ => Content::Opaque,
        };
        let name = format!("{message}.{}", field.name());
        Some((field.number().unsigned_abs().into(), Self { name, is_list, content }))
    }

    fn message_and_name(&self) -> (&str, &str) {
        self.name.trim_start_matches(".quorate.v1.").rsplit_once('.').unwrap_or_default()
    }

    /// Returns how many elements are decoded. Where the API limits only the size, that is as many
    /// valid ones as fit in a request.
    pub fn elements_max(&self, is_nested: bool) -> usize {
        let fitting = |bytes_min: usize| REQUEST_BYTES_MAX / bytes_min;
        match self.message_and_name() {
            ("PipelineRequest", "operations") => FRAME_OPERATIONS_MAX,
            ("BatchRequest", "operations") if is_nested => fitting(7),
            ("MultiGetRequest", "keys") | ("SessionToken", "parts") | ("User", "roles") => {
                fitting(3)
            }
            ("AuthExport", "roles") | ("Role", "grants") | (_, "seen") => fitting(8),
            // Users have a tag of 16 bytes in the auth state, which is about half a request.
            ("AuthExport", "users") => fitting(32),
            _ => ELEMENTS_MAX,
        }
    }

    /// Returns the failure for more than `counted` elements, with the handler's field and limit.
    pub fn refusal(&self, counted: usize) -> Failure {
        let (field, limit) = match self.message_and_name() {
            (".etcdserverpb.TxnRequest", _) => return EtcdError::TooManyOps.into(),
            ("Program", _) => ("program", TXN_STEPS_MAX),
            ("BatchRequest", "operations") => ("operations", BATCH_OPERATIONS_MAX),
            ("ImportRequest", "rows" | "crdt_rows") => ("rows", IMPORT_ROWS_MAX),
            ("KeepAliveRequest", "ids") => ("ids", KEEP_ALIVE_IDS_MAX),
            ("UpdateRequest", "changes") => ("changes", CRDT_CHANGES_MAX),
            (_, name) => (name, counted),
        };
        let message = format!("`{field}` has more than {counted} elements; the limit is {limit}");
        over_limit(Reason::TooLarge, field, message, limit)
    }
}
