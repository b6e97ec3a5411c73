//! Checks against the released interfaces in `tests/frozen`.
//!
//! Each release records facts, such as message fields or metric names, one per line. Later versions
//! may add facts but must keep the existing ones true.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use quorate_testkit::tier::sample;

use crate::binaries::repository;

/// If set to a name such as `interface-2`, the tests record the current interface under that name.
const FREEZE: &str = "QUORATE_FREEZE";

/// The feature level of each frozen version.
const LEVELS: &[u32] = &[2, 4, 5, 6, 7, 8];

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
    assert!(first as usize + versions.len() > LEVELS.len(), "a frozen version is missing");
    versions
}

/// As [`versions_since`], but only the oldest and the newest outside the full tier. Another test
/// must open data of the versions between them.
#[must_use]
pub fn sample_since(first: u32) -> Vec<PathBuf> {
    let all = versions_since(first);
    let step = sample((all.len() - 1).max(1), 1);
    all.into_iter().step_by(step).collect()
}

/// Returns the feature level of a frozen version.
///
/// # Panics
/// If it is not listed here.
#[must_use]
pub fn feature_level(version: &Path) -> u32 {
    let mut levels = versions().into_iter().zip(LEVELS.iter().copied());
    levels.find(|(it, _)| it == version).expect("the version's level is listed").1
}

/// The directory of the last release before the version under test, which may be frozen already.
#[must_use]
pub fn last() -> PathBuf {
    let own = env!("CARGO_PKG_VERSION");
    let is_own =
        |it: &Path| fs::read_to_string(it.join("VERSION")).is_ok_and(|it| it.trim() == own);
    versions().into_iter().rfind(|it| !is_own(it)).expect("a release")
}

/// The releases whose binaries a test runs: the last one or, with `QUORATE_RELEASES=all`, all from
/// `interface-{first}` on.
#[must_use]
pub fn releases_to_run(first: u32) -> Vec<PathBuf> {
    let all = std::env::var("QUORATE_RELEASES").is_ok_and(|it| it == "all");
    let last = last();
    let newest_first = versions_since(first).into_iter().rev().skip_while(|it| *it != last);
    newest_first.take(if all { usize::MAX } else { 1 }).collect()
}

/// Returns the directory of the version being recorded, if any.
#[must_use]
pub fn freezes() -> Option<PathBuf> {
    let version = std::env::var_os(FREEZE)?;
    let directory = repository().join("tests/frozen").join(version);
    let is_released = directory.join("COMMIT").exists();
    assert!(!is_released, "{FREEZE}: {} is already frozen", directory.display());
    fs::create_dir_all(&directory).expect("the directory can be made");
    Some(directory)
}

/// Writes a version's facts of one kind.
///
/// # Panics
/// On an I/O error.
pub fn write(version: &Path, kind: &str, lines: impl IntoIterator<Item = String>) {
    let lines: BTreeSet<String> = lines.into_iter().collect();
    let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
    fs::write(version.join(format!("{kind}.txt")), text).expect("the lines can be written");
}

/// Returns a version's facts of one kind that are missing from `now`.
///
/// # Panics
/// If the version has no facts of this kind.
#[must_use]
pub fn broken(version: &Path, kind: &str, now: &BTreeSet<String>) -> Vec<String> {
    let path = version.join(format!("{kind}.txt"));
    let text = fs::read_to_string(&path);
    let text = text.unwrap_or_else(|error| panic!("{} is frozen: {error}", path.display()));
    assert!(!text.is_empty(), "{} is empty", path.display());
    text.lines().filter(|line| !now.contains(*line)).map(str::to_owned).collect()
}

/// Asserts that a version's facts of one kind are all in `now`.
///
/// # Panics
/// With the missing facts.
pub fn check_version(version: &Path, kind: &str, now: &BTreeSet<String>) {
    let (broken, name) = (broken(version, kind, now), version.display());
    assert!(
        broken.is_empty(),
        "frozen in {name}/{kind}.txt but no longer true:\n{}",
        broken.join("\n")
    );
}

/// As [`check_version`], for all versions.
///
/// # Panics
/// As [`check_version`].
pub fn check(kind: &str, now: impl IntoIterator<Item = String>) {
    check_since(1, kind, now);
}

/// As [`check`], for a kind of facts that `interface-{first}` introduces.
///
/// # Panics
/// As [`check_version`].
pub fn check_since(first: u32, kind: &str, now: impl IntoIterator<Item = String>) {
    let now: BTreeSet<String> = now.into_iter().collect();
    if let Some(version) = freezes() {
        write(&version, kind, now.iter().cloned());
    }
    versions_since(first).iter().for_each(|version| check_version(version, kind, &now));
}
