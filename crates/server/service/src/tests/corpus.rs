//! Replays the fuzzing corpus and mutations of it. See docs/internals/contributing.md#fuzzing.

use crate as service;

#[path = "../../../../../tests/fuzz/src/bodies/service.rs"]
mod bodies;
#[path = "../../../../../tests/fuzz/src/replay.rs"]
mod replay;

#[test]
fn a_write_that_passes_the_checks_is_guarded_and_applied() {
    replay::replay("request", bodies::request);
}

#[test]
fn a_page_token_has_one_form() {
    replay::replay("page_token", bodies::page_token);
}
