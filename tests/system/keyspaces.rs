//! Named keyspaces, partitioners, acknowledgement levels and read replicas.

mod access;
mod data;
pub(crate) mod lifecycle;
mod placement;
mod ranges;
pub(crate) mod recovery;
mod replication;
mod reuse;
mod tools;
mod workloads;
