//! The inputs of the fuzzer, and others like them. `tests/README.md` says how to look for more.

#[path = "../../../../tests/fuzz/src/bodies/kvctl.rs"]
mod bodies;
#[path = "../../../../tests/fuzz/src/replay.rs"]
mod replay;

#[test]
fn each_record_survives_a_dump_and_a_load() {
    replay::replay("load_file", bodies::load_file);
}
