//! `kvnode`, the Quorate server: the command line, a local cluster for a first look (`dev`), the
//! health probe of containers, and the log. What a node does is in `quorate_node`.

#![allow(rustdoc::broken_intra_doc_links, reason = "the comments of flags are help texts")]

mod cli;
mod dev;
mod health_probe;
mod inspect;
mod recover;
mod seeded;
mod telemetry;

use std::ffi::c_long;
use std::process::ExitCode;

/// Not that of glibc, which keeps what is freed for the thread that allocated it: each thread that
/// reads a large shard would then hold the cache of the storage engine once more.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// From this size on, in KiB, what is freed goes back to the system at once. Else that takes
/// seconds, in which a node that serves large values takes more than `--memory` allows.
const RETURNED_FROM_KIB: c_long = 256;

fn main() -> ExitCode {
    mimalloc::option_set(mimalloc::sys::mi_option_arena_purge_immediate_size, RETURNED_FROM_KIB);
    quorate_node::install_panic_hook();
    cli::main()
}
