//! Replays the fuzzing corpus and mutations of it. See docs/internals/contributing.md#fuzzing.

use crate as gateway;

#[path = "../../../../tests/fuzz/src/bodies/http.rs"]
mod bodies;
#[path = "../../../../tests/fuzz/src/replay.rs"]
mod replay;

#[test]
fn any_request_gets_a_well_formed_response() {
    replay::replay("http", bodies::http);
}

#[test]
fn the_target_reaches_each_route() {
    let statuses = replay::corpus("http").into_iter().map(|it| bodies::exchange(&it));
    // A get, a put, a delete, a listing, a watch, a method, a false condition, a failure, a new
    // TTL, and a prefix that is too large for one transaction.
    let expected = [200, 201, 200, 200, 200, 200, 412, 503, 200, 200].map(Some);
    assert_eq!(Vec::from_iter(statuses.take(expected.len())), expected);
}
