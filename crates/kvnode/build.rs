//! Sets `SOURCE_COMMIT` to the commit that is being built, or to nothing if that is unknown.
//!
//! kvctl shares this script. No library uses it, so a new commit recompiles only the two binaries.
//! Debug builds do not ask git, because each commit would then recompile their tests too.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-env-changed=SOURCE_COMMIT");
    let given = std::env::var("SOURCE_COMMIT").ok().filter(|commit| !commit.is_empty());
    println!("cargo::rustc-env=SOURCE_COMMIT={}", given.or_else(head).unwrap_or_default());
}

fn head() -> Option<String> {
    if std::env::var("PROFILE").ok()? != "release" {
        return None;
    }
    // An unpacked source archive may lie inside an unrelated repository.
    if !Path::new("../../.git").exists() {
        return None;
    }
    for name in ["HEAD", "refs/heads", "reftable"] {
        let path = rev_parse(&["--git-path", name])?;
        // Cargo would run the script in every build if the path were missing.
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    rev_parse(&["HEAD"])
}

fn rev_parse(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("rev-parse").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
