//! The console in a browser. `.ci/run full console` runs all tests of `tests/console`.

use std::process::Command;

use quorate_tests::needs::{Need, met};
use quorate_tests::{binaries, slots};

#[test]
fn the_console_loads_its_pages_and_edits_a_key() {
    if !met("the_console_loads_its_pages_and_edits_a_key", Need::Browser) {
        return;
    }
    // Three nodes, and a browser that costs about as much.
    slots::reserve(6);
    let output = Command::new("python3")
        .args(["-B", "-m", "unittest", "test_smoke.Smoke.test_pages_and_a_key"])
        .current_dir(binaries::repository().join("tests/console"))
        .env(binaries::BIN_DIR, binaries::path("kvnode").parent().unwrap())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
