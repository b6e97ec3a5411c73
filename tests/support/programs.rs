//! Programs beside those of today's release, which `tests/programs.sh` builds.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use crate::binaries::{builder, repository};

/// The frozen version whose nodes are upgraded to those of today.
pub const NEWEST: &str = "interface-1";

/// Whether the programs of [`NEWEST`] are here or can be built: its commit is in the history.
#[must_use]
pub fn has_older() -> bool {
    given().is_some() || script("--can", NEWEST).status().is_ok_and(|can| can.success())
}

/// The `kvnode` of [`NEWEST`]; builds it if need be.
///
/// # Panics
/// If it does not build.
#[must_use]
pub fn older() -> PathBuf {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    BUILT.get_or_init(|| given().unwrap_or_else(|| build(NEWEST)).join("kvnode")).clone()
}

/// Today's `kvnode` with the mistakes of `crates/bugs`; builds it if need be.
///
/// # Panics
/// If it does not build.
#[must_use]
pub fn seeded() -> PathBuf {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    BUILT.get_or_init(|| build("seeded").join("kvnode")).clone()
}

/// What `QUORATE_INTERFACE_1_BIN_DIR`, or the variable of another [`NEWEST`], says: a directory
/// with its programs, which are then not built.
fn given() -> Option<PathBuf> {
    let version = NEWEST.to_uppercase().replace('-', "_");
    std::env::var_os(format!("QUORATE_{version}_BIN_DIR")).map(PathBuf::from)
}

fn build(which: &str) -> PathBuf {
    let mut build = script("--build", which);
    let built = build.stdout(Stdio::piped()).stderr(Stdio::inherit()).output().expect("a shell");
    assert!(built.status.success(), "the programs of {which} do not build");
    String::from_utf8(built.stdout).expect("a path").trim_end().into()
}

fn script(what: &str, which: &str) -> Command {
    let mut script = builder("sh");
    script.arg(repository().join("tests/programs.sh")).args([what, which]);
    script.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    script
}
