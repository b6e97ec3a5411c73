//! Build script: compiles `proto/` with a compiler written in Rust, so that `protoc` is not needed.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs};

use prost::Message;

/// The client API; reflection shows only these files.
const CLIENT_FILES: [&str; 11] = [
    "quorate/v1/common.proto",
    "quorate/v1/kv.proto",
    "quorate/v1/cluster.proto",
    "quorate/v1/auth.proto",
    "quorate/v1/keyspaces.proto",
    "quorate/v1/txn.proto",
    "quorate/v1/crdt.proto",
    "quorate/v1/history.proto",
    "quorate/v1/lease.proto",
    "quorate/v1/backup.proto",
    "quorate/v1/monitor.proto",
];

/// The part of etcd's API that nodes serve.
const ETCD_FILES: [&str; 8] = [
    "etcd/kv.proto",
    "etcd/watch.proto",
    "etcd/lease.proto",
    "etcd/cluster.proto",
    "etcd/auth.proto",
    "etcd/concurrency.proto",
    "etcd/lock.proto",
    "etcd/election.proto",
];

/// The peer protocol and the log entry format.
const NODE_FILES: &str = "quorate/raft/v1";

/// The request types of methods that were added to a released service.
const ADDED_METHODS: [&str; 9] = [
    "MaintainNodeRequest",
    "SetSettingRequest",
    "ExpireRequest",
    "RecoverShardsRequest",
    "ResizeRequest",
    "ExportLeasesRequest",
    "AppendRequest",
    "ExportAuthRequest",
    "ImportAuthRequest",
];
/// The same for the services between nodes.
const ADDED_PEER_METHODS: [&str; 3] =
    ["HoldEtcdHistoryRequest", "FetchValuesRequest", "RequestSnapshotRequest"];
/// The same for etcd's services.
const ADDED_ETCD_METHODS: [&str; 2] = ["AuthEnableRequest", "AuthDisableRequest"];

/// The body of a method that an existing implementation of its trait lacks.
const DEFAULT_BODY: &str =
    r#" { let _ = request; Err(tonic::Status::unimplemented("not implemented")) }"#;

const CODEC: &str = "crate::codec::StreamCodec";

fn main() -> Result<(), Box<dyn Error>> {
    // A symbolic link to the top-level directory, which `cargo package` replaces with a copy.
    let root = Path::new("proto");
    println!("cargo:rerun-if-changed=proto");
    let out = PathBuf::from(env::var("OUT_DIR")?);

    let mut all: Vec<String> =
        CLIENT_FILES.into_iter().chain(ETCD_FILES).map(String::from).collect();
    let mut node_files = Vec::new();
    for entry in fs::read_dir(root.join(NODE_FILES))? {
        let name = entry?.file_name();
        node_files.push(format!("{NODE_FILES}/{}", name.to_string_lossy()));
    }
    node_files.sort();
    all.extend(node_files);
    let every = protox::compile(&all, [root])?;
    let client = protox::compile(CLIENT_FILES, [root])?;
    fs::write(out.join("client.bin"), client.encode_to_vec())?;
    fs::write(out.join("etcd.bin"), protox::compile(ETCD_FILES, [root])?.encode_to_vec())?;
    fs::write(out.join("all.bin"), every.encode_to_vec())?;

    let builder = tonic_prost_build::configure().codec_path(CODEC);
    // It was released with these traits, which prost omits once a message has repeated messages.
    let builder = builder.type_attribute(".quorate.v1.MapPolicy", "#[derive(Eq, Hash)]");
    builder.bytes(".").btree_map(".").compile_fds(every)?;
    for package in ["quorate.v1.rs", "quorate.raft.v1.rs", "etcdserverpb.rs"] {
        share_unary_calls(&out.join(package))?;
    }
    fix_etcd_paths(&out.join("quorate.raft.v1.rs"))?;
    add_default_bodies(&out.join("quorate.raft.v1.rs"), &ADDED_PEER_METHODS)?;
    add_default_bodies(&out.join("etcdserverpb.rs"), &ADDED_ETCD_METHODS)?;
    add_default_stream(&out.join("etcdserverpb.rs"), "RangeStream")?;
    add_default_bodies(&out.join("quorate.v1.rs"), &ADDED_METHODS)
}

/// Makes the unary methods of clients and servers go through the module `unary`.
fn share_unary_calls(generated: &Path) -> Result<(), Box<dyn Error>> {
    let (mut code, codec) = (fs::read_to_string(generated)?, format!("{CODEC}::default()"));
    for (typed, untyped) in [
        ("self.inner.unary(req, ", "crate::unary::call(&mut self.inner, req, "),
        ("grpc.unary(method, ", "grpc.unary(crate::unary::Handler::new(method), "),
    ] {
        let (methods, rest) = code.rsplit_once(typed).ok_or(format!("no call is `{typed}`"))?;
        let mut changed = String::with_capacity(code.len());
        for method in methods.split(typed) {
            let (before, after) = method.rsplit_once(&codec).ok_or("a call has no codec")?;
            changed.extend([before, "crate::unary::Codec", after, untyped]);
        }
        code = changed + rest;
    }
    Ok(fs::write(generated, code)?)
}

/// prost expects one module per package segment, but this crate omits the `quorate` segment.
fn fix_etcd_paths(generated: &Path) -> Result<(), Box<dyn Error>> {
    let code = fs::read_to_string(generated)?;
    Ok(fs::write(generated, code.replace("super::etcdserverpb", "etcdserverpb"))?)
}

/// Gives the methods that take `requests` a default body, so that existing implementations of their
/// traits still compile. tonic's `generate_default_stubs` would remove the released stream types.
fn add_default_bodies(generated: &Path, requests: &[&str]) -> Result<(), Box<dyn Error>> {
    let mut code = fs::read_to_string(generated)?;
    for request in requests {
        // The trait's declaration is the first item with this parameter.
        let start = code.find(&format!("request: tonic::Request<super::{request}>"));
        let end = start.and_then(|start| Some(start + code[start..].find(';')?));
        let end = end.ok_or_else(|| format!("no generated method takes {request}"))?;
        code.replace_range(end..=end, DEFAULT_BODY);
    }
    Ok(fs::write(generated, code)?)
}

/// Like [`add_default_bodies`], for a method with a stream of responses. That stream is boxed,
/// because an associated type cannot have a default.
fn add_default_stream(generated: &Path, method: &str) -> Result<(), Box<dyn Error>> {
    let code = fs::read_to_string(generated)?;
    let missing = || format!("{method} is not a generated method with a stream");
    let declaration = format!("/// Server streaming response type for the {method} method.");
    let (before, rest) = code.split_once(&declaration).ok_or_else(missing)?;
    let (_type, rest) = rest.split_once("'static;").ok_or_else(missing)?;
    let (signature, after) = rest.split_once(">;").ok_or_else(missing)?;
    let stream = format!("tonic::codegen::BoxStream<super::{method}Response>");
    let signature = signature.replace(&format!("Self::{method}Stream"), &stream);
    let after = after.replace(&format!("T::{method}Stream"), &stream);
    Ok(fs::write(generated, format!("{before}{signature}>{DEFAULT_BODY}{after}"))?)
}
