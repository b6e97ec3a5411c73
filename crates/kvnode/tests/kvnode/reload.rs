//! Tests of SIGHUP after edits to the configuration file.

use std::fs;

use quorate_testkit::ports::lease_until_exit;
use quorate_testkit::process::Exit;
use quorate_testkit::watched::WatchedProcess;
use rustix::process::Signal;

use crate::support::{clear_settings, start};

#[test]
fn sighup_applies_the_log_level_of_a_valid_file_and_names_the_other_changes() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("node.toml");
    fs::write(&file, "shards = 1\nmax-watches = 50\nlog-level = 'info'").unwrap();
    let mut command = start(&home.path().join("data"), &lease_until_exit());
    clear_settings(&mut command);
    let mut node = WatchedProcess::spawn(command.arg("--config").arg(&file));
    node.line(&["storage: open"]);
    let mut reload = |text: &str, parts: &[&str]| {
        fs::write(&file, format!("shards = 1\n{text}")).unwrap();
        node.signal(Signal::HUP);
        node.line(parts)
    };

    // `move-rate-busy` follows `move-rate`, but was not edited.
    let line = reload("move-rate = '32MiB'\nlog-level = 'warn'", &["restart the node"]);
    assert!(line.contains(r#""settings":"max-watches, move-rate""#), "{line}");
    for (bad, why) in [
        ("log-level = 'loud'", "node.toml:2"),
        ("log-level = 'debug'\nmemmory = '1GiB'", "unknown key memmory"),
        ("log-level = 'debug'\nreplicas = 2", "replicas"),
    ] {
        reload(bad, &["settings: not reloaded", why]);
    }
    // This is the first line of its kind, because the level `warn` has hidden the earlier one.
    let line = reload("max-watches = 50\nlog-level = 'info,h2=off'", &["log level reloaded"]);
    assert!(line.contains("info,h2=off") && line.contains("node.toml:3"), "{line}");

    node.signal(Signal::TERM);
    assert_eq!(node.wait_exit(), Exit::Code(0));
    let rest = node.rest().join("\n");
    assert!(!rest.contains("restart the node to apply"), "the edits were undone: {rest}");
    assert!(!rest.contains(r#""level":"DEBUG""#), "a bad file has set the level: {rest}");
}
