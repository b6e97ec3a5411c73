//! Tests of the state machine, including comparisons with a reference model.

mod appends;
mod build;
mod build_history;
mod build_txn;
mod crdt;
mod determinism;
mod etcd;
mod expiry;
mod formats;
mod history;
mod keyspaces;
mod large_values;
mod leases;
mod map;
mod model;
mod modes;
mod random_history;
mod random_logs;
mod reshard;
mod seal;
mod sessions;
mod storage;
mod transactions;
mod txn_formats;
mod txn_limits;
mod writes;
