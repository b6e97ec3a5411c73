//! The commit that the binaries report. `tests/install.sh` checks it for release builds.

use std::process::Command;

use quorate_tests::binaries::test_build;
use quorate_tests::{Cluster, ClusterOptions};
use serde_json::Value;

fn stdout(command: &mut Command) -> Option<String> {
    let output = command.output().ok().filter(|it| it.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn debug_builds_report_only_a_commit_that_they_were_given() {
    let commit = option_env!("SOURCE_COMMIT").filter(|commit| !commit.is_empty());

    let text = stdout(Command::new(test_build("kvnode")).args(["version", "--verbose"])).unwrap();
    let line = format!("commit: {}", commit.unwrap_or("unknown"));
    assert_eq!(text.lines().nth(1), Some(line.as_str()));

    let mut cluster = Cluster::prepare(ClusterOptions::of(1, 1, &[]));
    cluster.set_binary(1, Some(test_build("kvnode")));
    cluster.start_all().await;
    let mut kvctl = Command::new(test_build("kvctl"));
    kvctl.args(["version", "-o", "json", "--endpoints", &cluster.endpoint(1)]);
    let json: Value = serde_json::from_str(&stdout(&mut kvctl).unwrap()).unwrap();
    let commit = Value::from(commit);
    assert_eq!([json.get("commit"), json["nodes"][0].get("commit")], [Some(&commit); 2], "{json}");
}
