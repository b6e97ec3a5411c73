//! The programs under test.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// Names a directory with `kvnode` and `kvctl` that is used as it is, instead of a build.
pub const BIN_DIR: &str = "QUORATE_BIN_DIR";

static DIRECTORY: OnceLock<PathBuf> = OnceLock::new();

/// The path of a release binary. `cargo test` does not build the binaries of other packages, so the
/// first call of a process does; cargo makes the calls of several processes wait for each other.
///
/// # Panics
/// If the build fails, or the directory that was named has no such binary.
#[must_use]
pub fn path(name: &str) -> PathBuf {
    let directory = DIRECTORY.get_or_init(|| match std::env::var_os(BIN_DIR) {
        Some(directory) => directory.into(),
        None => build(),
    });
    let path = directory.join(name);
    assert!(path.is_file(), "{} is not there", path.display());
    path
}

/// Takes the programs of this directory from now on, or those that [`BIN_DIR`] names, and never
/// builds them.
///
/// # Errors
/// A sentence that names the directory if it has no `kvnode`.
pub fn use_directory(directory: &Path) -> Result<(), String> {
    let named = std::env::var_os(BIN_DIR).map(PathBuf::from);
    let directory = named.as_deref().unwrap_or(directory);
    if !directory.join("kvnode").is_file() {
        return Err(format!(
            "{} has no kvnode: build it with `cargo build --release --bin kvnode --bin kvctl`, or \
             name its directory in {BIN_DIR}",
            directory.display()
        ));
    }
    DIRECTORY.get_or_init(|| directory.to_owned());
    Ok(())
}

/// The top of the repository that this was built from.
#[must_use]
pub fn repository() -> &'static Path {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).parent();
    crates.and_then(Path::parent).expect("crates/harness is below the top")
}

/// A command that builds with cargo, without the variables by which cargo describes a package to
/// its tests. The build script of ring watches them: with them, it and all that depends on it would
/// be compiled anew after each build by hand, and the other way round.
#[must_use]
pub fn builder(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        let begins = |with: &str| name.as_encoded_bytes().starts_with(with.as_bytes());
        if ["CARGO_PKG_", "CARGO_MANIFEST_", "OUT_DIR"].into_iter().any(begins) {
            command.env_remove(name);
        }
    }
    command
}

fn build() -> PathBuf {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let built = builder(cargo)
        .args(["build", "--release", "--bin", "kvnode", "--bin", "kvctl", "--message-format=json"])
        .current_dir(repository())
        .stderr(std::process::Stdio::inherit())
        .output()
        .expect("cargo runs");
    assert!(built.status.success(), "the release binaries do not build");
    let messages = String::from_utf8_lossy(&built.stdout);
    let mut executables = messages.lines().filter_map(|line| {
        let message: serde_json::Value = serde_json::from_str(line).ok()?;
        message.get("executable")?.as_str().map(PathBuf::from)
    });
    let kvnode = executables.rfind(|path| path.ends_with("kvnode"));
    let kvnode = kvnode.expect("cargo names the executables that it built");
    kvnode.parent().expect("an executable lies in a directory").to_owned()
}
