//! The part of the suite in `tests/pairwise` that needs no cluster.

#![cfg(feature = "full")]

use std::process::Command;

use quorate_tests::binaries::repository;
use quorate_tests::needs::{Need, met};

#[test]
fn every_method_option_and_feasible_pair_has_a_cell() {
    if !met("every_method_option_and_feasible_pair_has_a_cell", Need::PythonGrpc) {
        return;
    }
    let suite = repository().join("tests/pairwise/suite.py");
    let output = Command::new("python3").arg("-B").arg(suite).arg("--check").output();
    let output = output.expect("python3 starts");
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{said}");
}
