//! Generated code for the subset of etcd's API that is benchmarked.
#![allow(missing_docs, clippy::all)]

tonic::include_proto!("etcdserverpb");
