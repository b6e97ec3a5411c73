//! Tests of the `kvharness` binary, which must re-execute itself to use network namespaces.

use std::process::Command;

use quorate_tests::binaries::{self, BIN_DIR};
use quorate_tests::needs::{Need, met};
use quorate_tests::slots;

#[test]
fn a_cluster_bears_lost_packets_and_partitions_of_the_kernel() {
    if !met("a_cluster_bears_lost_packets_and_partitions_of_the_kernel", Need::Nftables) {
        return;
    }
    slots::reserve(3);
    let programs = binaries::path("kvnode");
    let faults = "--faults=loss,partition-one,partition-clients,resets";
    let run = Command::new(env!("CARGO_BIN_EXE_kvharness"))
        .env(BIN_DIR, programs.parent().expect("it lies in a directory"))
        .args(["run", "--network=namespaces", "--time=1s", faults])
        .arg(format!("--seed={}", quorate_tests::seed()))
        .output()
        .expect("kvharness starts");
    let said = String::from_utf8_lossy(&run.stdout);
    assert_eq!(run.status.code(), Some(0), "{said}{}", String::from_utf8_lossy(&run.stderr));
    assert!(said.contains("loss"), "{said}");
}
