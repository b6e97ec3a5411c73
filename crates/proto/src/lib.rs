//! Quorate's wire protocol: the types generated from `proto/`, and the hashing rules, limits and
//! error tables that servers and clients share.

pub mod code;
pub mod codec;
pub mod content;
mod crdt;
pub mod duration;
pub mod escape;
#[doc(hidden)]
pub mod etcd;
pub mod failure;
pub mod feature;
pub mod grant;
pub mod hash;
pub mod health;
pub mod ids;
#[doc(hidden)]
pub mod key_action;
pub mod keyspace;
pub mod lane;
pub mod level;
pub mod limits;
pub mod map;
#[doc(hidden)]
pub mod method;
mod mode;
pub mod node_name;
pub mod order;
mod period;
#[doc(hidden)]
pub mod pipeline;
#[doc(hidden)]
pub mod program;
pub mod reason;
pub mod secret;
pub mod sent;
#[doc(hidden)]
pub mod span;
pub mod token;
mod unary;
pub mod version;

/// The client API, package `quorate.v1`.
#[allow(missing_docs, clippy::all)]
pub mod v1 {
    pub use crate::codec::Codec;

    tonic::include_proto!("quorate.v1");
}

/// The messages and services of etcd's API.
#[doc(hidden)]
#[allow(missing_docs, clippy::all)]
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}

/// The peer protocol.
pub mod raft {
    /// Package `quorate.raft.v1`: peer messages and log entry commands.
    #[allow(missing_docs, clippy::all)]
    pub mod v1 {
        tonic::include_proto!("quorate.raft.v1");
    }
}

/// The encoded `FileDescriptorSet` of the client API, for reflection. Excludes the peer protocol.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/client.bin"));

/// The encoded `FileDescriptorSet` of every file under `proto/`, for compatibility tests.
pub const FILE_DESCRIPTOR_SET_ALL: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/all.bin"));
