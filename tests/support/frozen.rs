//! What is frozen: for each released version of the interface, a directory in `tests/frozen`.
//!
//! What users hold on to is a list of lines there, such as the fields of messages or the names of
//! metrics. A line stays true in every later version; new ones are free to come.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::binaries::repository;

/// With a name such as `interface-2` in this variable the tests write what is true now as that
/// version, in place of comparing it.
const FREEZE: &str = "QUORATE_FREEZE";

/// The directory of each frozen version.
#[must_use]
pub fn versions() -> Vec<PathBuf> {
    versions_since(1)
}

/// The directories of `interface-{first}` and all later versions, oldest first.
#[must_use]
pub fn versions_since(first: u32) -> Vec<PathBuf> {
    let all = (first..).map(|number| repository().join(format!("tests/frozen/interface-{number}")));
    let versions: Vec<PathBuf> = all.take_while(|path| path.is_dir()).collect();
    assert!(!versions.is_empty(), "a version is frozen");
    versions
}

/// The directory of the version that is to be frozen now; `None` = the tests compare.
#[must_use]
pub fn freezes() -> Option<PathBuf> {
    let version = std::env::var_os(FREEZE)?;
    let directory = repository().join("tests/frozen").join(version);
    let is_released = directory.join("COMMIT").exists();
    assert!(!is_released, "{FREEZE}: {} is already frozen", directory.display());
    fs::create_dir_all(&directory).expect("the directory can be made");
    Some(directory)
}

/// Writes the lines of a kind that a version has.
///
/// # Panics
/// If they cannot be written.
pub fn write(version: &Path, kind: &str, lines: impl IntoIterator<Item = String>) {
    let lines: BTreeSet<String> = lines.into_iter().collect();
    let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
    fs::write(version.join(format!("{kind}.txt")), text).expect("the lines can be written");
}

/// The lines of this kind that a version has and that are not true now.
///
/// # Panics
/// If it has none of this kind.
#[must_use]
pub fn broken(version: &Path, kind: &str, now: &BTreeSet<String>) -> Vec<String> {
    let path = version.join(format!("{kind}.txt"));
    let text = fs::read_to_string(&path);
    let text = text.unwrap_or_else(|error| panic!("{} is frozen: {error}", path.display()));
    assert!(!text.is_empty(), "{} is empty", path.display());
    text.lines().filter(|line| !now.contains(*line)).map(str::to_owned).collect()
}

/// Checks that every line of this kind that a version has is among those that are true now.
///
/// # Panics
/// With the lines that are not.
pub fn check_version(version: &Path, kind: &str, now: &BTreeSet<String>) {
    let (broken, name) = (broken(version, kind, now), version.display());
    assert!(
        broken.is_empty(),
        "frozen in {name}/{kind}.txt and not so now:\n{}",
        broken.join("\n")
    );
}

/// As [`check_version`], for all versions.
///
/// # Panics
/// As [`check_version`].
pub fn check(kind: &str, now: impl IntoIterator<Item = String>) {
    let now: BTreeSet<String> = now.into_iter().collect();
    if let Some(version) = freezes() {
        write(&version, kind, now.iter().cloned());
    }
    versions().iter().for_each(|version| check_version(version, kind, &now));
}
