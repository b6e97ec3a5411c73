//! What is frozen with a version of the interface is still as it was. `tests/frozen/README.md` says
//! what may be added, and how the next version is frozen.

mod admin;
pub mod archive;
mod cluster;
mod commands;
mod data;
mod wire;
