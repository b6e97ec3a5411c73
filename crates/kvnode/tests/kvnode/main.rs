//! Black-box tests of the `kvnode` binary. They form one target, so that they are linked once.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

mod cli;
mod connections;
mod dev;
mod inspect;
mod log;
mod reload;
mod support;
