//! The released wire interface: client and peer messages, error reasons, key hashing and placement.

use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use quorate_placement::{BootstrapConfig, first_map};
use quorate_proto::hash::{even_range, key_hash, owner};
use quorate_proto::reason::REASONS;
use quorate_proto::v1::{MapNode, MapShard};
use quorate_tests::frozen;

/// A line for each message, field, enum, value and method: what an encoder of any language was
/// generated from.
#[test]
fn messages_and_methods_stay_as_they_are() {
    let set = FileDescriptorSet::decode(quorate_proto::FILE_DESCRIPTOR_SET_ALL);
    let mut lines = Vec::new();
    for file in set.expect("the compiled descriptors decode").file {
        let package = file.package();
        if !package.starts_with("quorate.") && package != "etcdserverpb" {
            continue;
        }
        file.message_type.iter().for_each(|message| add_message(&mut lines, package, message));
        file.enum_type.iter().for_each(|of| add_enum(&mut lines, package, of));
        for service in &file.service {
            for method in &service.method {
                let stream = |is: bool| if is { "stream " } else { "" };
                lines.push(format!(
                    "{package}.{}.{}({}{}) returns ({}{})",
                    service.name(),
                    method.name(),
                    stream(method.client_streaming()),
                    method.input_type().trim_start_matches('.'),
                    stream(method.server_streaming()),
                    method.output_type().trim_start_matches('.'),
                ));
            }
        }
    }
    frozen::check("wire", lines);
}

fn add_message(lines: &mut Vec<String>, within: &str, message: &DescriptorProto) {
    let name = format!("{within}.{}", message.name());
    lines.push(format!("{name}: message"));
    message.field.iter().for_each(|field| lines.push(of_field(&name, message, field)));
    message.nested_type.iter().for_each(|nested| add_message(lines, &name, nested));
    message.enum_type.iter().for_each(|nested| add_enum(lines, &name, nested));
}

fn of_field(name: &str, message: &DescriptorProto, field: &FieldDescriptorProto) -> String {
    let kind = match field.r#type() {
        Type::Message | Type::Enum => field.type_name().trim_start_matches('.').to_owned(),
        scalar => scalar.as_str_name().trim_start_matches("TYPE_").to_lowercase(),
    };
    let label = match field.label() {
        Label::Repeated => "repeated ",
        _ if field.proto3_optional() => "optional ",
        _ => "",
    };
    let group = field.oneof_index.filter(|_| !field.proto3_optional());
    let group = group.map_or_else(String::new, |at| {
        format!(", one of {}", message.oneof_decl[at as usize].name())
    });
    format!("{name}.{} = {}: {label}{kind}{group}", field.name(), field.number())
}

fn add_enum(lines: &mut Vec<String>, within: &str, of: &EnumDescriptorProto) {
    let name = format!("{within}.{}", of.name());
    lines.extend(
        of.value.iter().map(|value| format!("{name}.{} = {}", value.name(), value.number())),
    );
}

#[test]
fn reasons_keep_their_codes_and_outcomes() {
    let lines = REASONS.iter().map(|row| {
        let (number, outcome) = (row.reason as i32, row.outcome.name());
        format!("{} = {number}: code {:?}, outcome {outcome}", row.reason.name(), row.code)
    });
    frozen::check("reasons", lines);
}

/// The hashes themselves have their golden vectors beside the rule, in `crates/proto/src/hash.rs`.
#[test]
fn keys_stay_in_their_shards() {
    let keys = ["a", "user:1", "user:2", "{user:1}:name", "x{user:1}", "{}", "{}{a}", "schlüssel"];
    let lines = keys.into_iter().flat_map(|key| {
        [1, 8, 64, 1000].map(|count| {
            let shard = |(id, (first, last))| MapShard { id, first, last, ..MapShard::default() };
            let ranges = (0..count).map(|at| even_range(at, count));
            let shards: Vec<MapShard> = (1..).zip(ranges).map(shard).collect();
            let at = owner(&shards, key_hash(key.as_bytes())).expect("the ranges have no gap");
            format!("{key} is in shard {} of {count}", shards[at].id)
        })
    });
    frozen::check("shards", lines);
}

/// Smaller clusters without zones have their golden vectors in the crate `placement`.
#[test]
fn replicas_are_placed_where_they_were() {
    let mut lines = Vec::new();
    for (zones, shards) in [("aaa", 16), ("abc", 16), ("abcab", 16), ("aabbccd", 16)] {
        let node = |(id, zone): (u64, char)| {
            let labels = [("zone".to_owned(), zone.to_string())].into();
            MapNode { id, labels, ..MapNode::default() }
        };
        let map = first_map(&BootstrapConfig {
            cluster_id: [7; 16],
            cluster_name: "frozen".to_owned(),
            shards,
            replicas: 3,
            cluster_version: 1,
            nodes: (1..).zip(zones.chars()).map(node).collect(),
        });
        let groups = map.shards.iter().map(|shard| (shard.id, &shard.replicas));
        for (shard, replicas) in [(0, &map.meta_replicas)].into_iter().chain(groups) {
            let on: Vec<_> =
                replicas.iter().map(|of| format!("{}@n{}", of.replica_id, of.node_id)).collect();
            lines.push(format!("nodes in zones {zones}: shard {shard} has {}", on.join(" ")));
        }
    }
    frozen::check("placement", lines);
}
