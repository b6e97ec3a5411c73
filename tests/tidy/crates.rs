//! Rules for crates: lints, required dependencies and doctests.

use std::collections::BTreeSet;
use std::fs;

use quorate_tests::binaries::repository;
use toml::Table;

use super::sources::{crate_name, crate_sources, hits, sources};

#[test]
fn our_crates_forbid_unsafe_and_panics_on_input() {
    let workspace = manifest("Cargo.toml");
    let lints = &workspace["workspace"]["lints"];
    assert_eq!(lints["rust"]["unsafe_code"].as_str(), Some("forbid"));
    // CI denies warnings.
    assert_eq!(lints["clippy"]["unwrap_used"].as_str(), Some("warn"));
    for member in members(&workspace) {
        let manifest = manifest(&format!("{member}/Cargo.toml"));
        assert_eq!(manifest["lints"]["workspace"].as_bool(), Some(true), "{member}: lints");
    }
}

#[test]
fn the_python_package_follows_the_workspace() {
    let (root, python) = (manifest("Cargo.toml"), manifest("crates/python/Cargo.toml"));
    for field in ["version", "edition", "rust-version", "license"] {
        assert_eq!(python["package"][field], root["workspace"]["package"][field], "{field}");
    }
    assert_eq!(python["lints"]["rust"]["unsafe_code"].as_str(), Some("forbid"));
}

#[test]
fn the_required_packages_are_used() {
    let required = [
        ("multiraft", &["tokio", "tracing"][..]),
        ("node", &["tokio", "tracing"]),
        ("listener", &["tonic"]),
        ("client", &["tokio", "tonic"]),
        ("service", &["tonic", "prost"]),
        ("state-machine", &["prost"]),
        ("storage", &["sled", "bincode", "tracing"]),
        ("kvctl", &["serde", "clap"]),
        ("config", &["clap"]),
        ("kvnode", &["clap", "tracing-subscriber"]),
        ("placement", &["hashring"]),
    ];
    let members = members(&manifest("Cargo.toml"));
    for (name, packages) in required {
        let member = members.iter().find(|member| crate_name(member) == name).expect(name);
        let code = crate_sources(name);
        for package in packages {
            assert!(dependencies(member).contains(*package), "{name} depends on {package}");
            let uses = hits(&code, &[&package.replace('-', "_")]);
            assert!(!uses.is_empty(), "{name} uses {package} in its code");
        }
    }
}

/// Crates without examples disable doctests to save build time, and must enable them to add one.
#[test]
fn no_example_is_left_out_of_the_tests() {
    for member in members(&manifest("Cargo.toml")) {
        let manifest = manifest(&format!("{member}/Cargo.toml"));
        let library = manifest.get("lib").and_then(|lib| lib.as_table());
        let tested = library.and_then(|lib| lib.get("doctest")).and_then(|value| value.as_bool());
        if tested.unwrap_or(true) {
            continue;
        }
        let folder = if member == "tests" { "tests/support" } else { &format!("{member}/src") };
        for source in sources(folder) {
            let mut fence = false;
            for (line, number) in source.text.lines().zip(1..) {
                let doc = line.trim_start();
                let doc = doc.strip_prefix("///").or_else(|| doc.strip_prefix("//!"));
                let Some(language) = doc.and_then(|doc| doc.trim_start().strip_prefix("```"))
                else {
                    continue;
                };
                fence = !fence;
                let text = ["text", "sh", "json", "toml"].contains(&language);
                assert!(!fence || text, "{}:{number}: an example that no test runs", source.path);
            }
        }
    }
}

pub fn manifest(path: &str) -> Table {
    let text = fs::read_to_string(repository().join(path)).expect("a manifest");
    text.parse().unwrap_or_else(|error| panic!("{path}: {error}"))
}

pub fn members(workspace: &Table) -> Vec<String> {
    let members = workspace["workspace"]["members"].as_array().expect("members are a list");
    members.iter().map(|member| member.as_str().expect("a path").to_owned()).collect()
}

/// Returns a crate's dependencies, excluding those for tests and build scripts.
pub fn dependencies(member: &str) -> BTreeSet<String> {
    let manifest = manifest(&format!("{member}/Cargo.toml"));
    let names = manifest.get("dependencies").and_then(|value| value.as_table());
    names.map(|names| names.keys().cloned().collect()).unwrap_or_default()
}
