//! Finds unused public functions, which the compiler's dead-code lint ignores.

use std::collections::{BTreeMap, BTreeSet};

use super::sources::{Source, assert_none, sources};

/// Public functions that only tests, benchmarks or users call, and why they are in the product.
const KEPT: &[(&str, &str)] = &[
    ("without_sessions", "users of the client library call it"),
    ("run_for_leader", "it is a recipe of the manual"),
    ("check_next", "the Raft simulator checks each step with it"),
    ("check_state", "the Raft simulator checks each step with it"),
    ("either_follower", "it is part of a released interface"),
    ("assert_golden", "its module is compiled only for tests"),
    ("cache_used", "the storage benchmark prints it"),
    ("child_of", "the transaction simulator splits and merges with it"),
];

/// The name of the function that a line declares as public.
fn declared(line: &str) -> Option<&str> {
    let rest = line.trim_start().strip_prefix("pub ")?;
    let rest = ["const ", "async "].iter().fold(rest, |rest, word| rest.trim_start_matches(word));
    let name = rest.strip_prefix("fn ")?;
    name.split(|c: char| !c.is_alphanumeric() && c != '_').next()
}

/// Whether the line is a `cfg` attribute that selects tests or debug builds.
fn is_for_tests(line: &str) -> bool {
    let attribute = line.trim_start().strip_prefix("#[cfg(");
    let selects = |rest: &str| rest.contains("test") || rest.contains("debug_assertions");
    attribute.is_some_and(|rest| !rest.contains("not(") && selects(rest))
}

/// Returns the identifiers on a line, except a function name that it declares.
fn used(line: &str) -> impl Iterator<Item = &str> {
    let own = line.find("fn ").map(|at| at + 3);
    let words = line.split(|c: char| !c.is_alphanumeric() && c != '_');
    words.filter(move |word| own != Some(word.as_ptr() as usize - line.as_ptr() as usize))
}

/// The public functions of `declaring` that no line of `calling` names.
fn without_caller<'s>(
    declaring: impl IntoIterator<Item = &'s Source>,
    calling: impl IntoIterator<Item = &'s Source>,
) -> Vec<String> {
    let mut functions: BTreeMap<&str, String> = BTreeMap::new();
    for source in declaring {
        let mut is_exempt = false;
        for (_, line) in source.code() {
            // A deprecated alias exists only for callers outside the repository.
            is_exempt |= is_for_tests(line) || line.trim_start().starts_with("#[deprecated");
            let Some(name) = declared(line).filter(|_| !is_exempt) else {
                is_exempt &= line.trim_start().starts_with("#[");
                continue;
            };
            functions.insert(name, format!("{}: {name}", source.path));
        }
    }
    let mut names = BTreeSet::new();
    for source in calling {
        names.extend(source.code().flat_map(|(_, line)| used(line)));
    }
    functions.retain(|name, _| !names.contains(name));
    functions.into_values().collect()
}

#[test]
fn every_public_function_has_a_caller() {
    let all: Vec<Source> = ["crates", "tests"].into_iter().flat_map(sources).collect();
    // In these libraries, tests and examples count as callers.
    let is_library = |source: &&Source| {
        source.is_in(&["client", "checker", "fake-cluster", "harness", "testkit"])
    };
    let ours = all.iter().filter(|source| !source.is_test() && !is_library(source));
    let product = all.iter().filter(|source| !source.is_test());
    let mut dead = without_caller(ours, product);
    let libraries = all.iter().filter(|source| !source.is_test()).filter(is_library);
    // This file names functions in `KEPT`, which is not a call.
    let callers = all.iter().filter(|source| source.path != file!());
    dead.extend(without_caller(libraries, callers));
    for (name, _) in KEPT {
        let kept = dead.extract_if(.., |function| function.ends_with(&format!(": {name}"))).count();
        assert!(kept > 0, "{name} has a caller or is gone; remove it from KEPT");
    }
    assert_none("no public function is called by tests only, or not at all", &dead);
}

#[test]
fn the_search_for_callers_sees_them() {
    let source = |text: &str| Source { path: "a.rs".into(), text: text.into() };
    let declaring =
        source("pub fn a() {}\n    pub const fn b(c: u8) {}\npub async fn c() { a() }\n");
    let found = |calling: &str| without_caller([&declaring], [&declaring, &source(calling)]);
    assert_eq!(found(""), ["a.rs: b"], "an argument has the name of another function");
    assert_eq!(
        found("// b()\nfn b() {}"),
        ["a.rs: b"],
        "neither a comment nor a namesake calls it"
    );
    assert!(found("x.b(1)").is_empty());
    let gated = "#[cfg(debug_assertions)]\n#[must_use]\npub fn d() {}\npub fn e() {}\n";
    assert_eq!(without_caller([&source(gated)], []), ["a.rs: e"], "test support needs no caller");
}
