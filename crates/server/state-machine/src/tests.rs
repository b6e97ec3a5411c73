//! Tests of the state machine, including comparisons with a reference model.

mod appends;
mod build;
mod determinism;
mod formats;
mod keyspaces;
mod map;
mod model;
mod random_logs;
mod reshard;
mod seal;
mod sessions;
mod storage;
mod writes;
