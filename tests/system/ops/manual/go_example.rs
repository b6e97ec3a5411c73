//! Generates the Go stubs and runs the example as its page says, then lints and tests it.

#![cfg(feature = "full")]

use quorate_tests::binaries::repository;
use quorate_tests::needs::{Need, met};

#[test]
fn the_go_example_works_as_written() {
    if !met("the_go_example_works_as_written", Need::GoGrpc) {
        return;
    }
    let (mut shell, top) = (super::cluster(), repository().display().to_string());
    // Instead of `go mod tidy`, which needs the network, the GOPATH supplies the modules.
    shell.expect("mkdir -p gopath/src && ln -s ../../example gopath/src/example", &[]);
    shell.expect("export GO111MODULE=off GOPATH=\"$PWD/gopath:$GOPATH\"", &[]);
    shell.expect(&format!("ln -s '{top}/docs' docs"), &[]);
    shell.run(super::GO_PAGE);

    shell.expect(&format!("cp '{top}/tests/clients/example_test.go' example"), &[]);
    shell.expect("cd example && go vet . && go test -count=1 .", &["ok ..."]);

    // One endpoint is gone, and so is the leader of some shards.
    shell.jobs.remove(0);
    shell.expect("kvctl del '{jobs}/done' --timeout 60s", &[]);
    let run = "cd example && go run . 127.0.0.1:7401 127.0.0.1:7402 127.0.0.1:7403";
    shell.expect(run, &["{jobs}/done = 1", "{jobs}/done = 2", "{jobs}/done = 3"]);
}
