//! The inputs of the fuzzer, and others like them. `tests/README.md` says how to look for more.

use crate as config;

#[path = "../../../../tests/fuzz/src/bodies/config.rs"]
mod bodies;
#[path = "../../../../tests/fuzz/src/replay.rs"]
mod replay;

#[test]
fn any_file_is_shown_or_refused() {
    replay::replay("config", bodies::config);
}
