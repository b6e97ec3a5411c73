//! Replays the fuzzing corpus and mutations of it. See docs/internals/contributing.md#fuzzing.

use crate as auth;

#[path = "../../../../../tests/fuzz/src/bodies/auth.rs"]
mod bodies;
#[path = "../../../../../tests/fuzz/src/replay.rs"]
mod replay;

#[test]
fn no_token_is_made_without_a_key() {
    replay::replay("token", bodies::token);
}

#[test]
fn a_jwt_is_taken_only_with_the_claims_that_it_needs() {
    replay::replay("jwt", bodies::jwt);
}
