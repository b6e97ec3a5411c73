//! Rules for the dependencies between crates, by folder.

use std::collections::BTreeMap;

use super::crates::{dependencies, manifest, members};
use super::sources::{assert_none, crate_name};

/// Each row has some places, and the places that their crates may use. A place is a crate's
/// directory under `crates`, or a folder of crates if it ends with `/`. The first match applies.
const RULES: &[(&[&str], &[&str])] = &[
    (&["proto", "testing/checker", "testing/testkit"], &[]),
    (&["common/"], &["common/"]),
    (&["raft"], &["common/bugs"]),
    (&["client"], &["proto", "common/tls"]),
    (&["core/"], &["core/", "common/", "proto", "raft"]),
    (&["server/", "kvnode"], &["server/", "core/", "common/", "proto", "raft"]),
    (&["cli/", "kvctl"], &["cli/", "client", "common/", "proto", "core/auth", "core/placement"]),
    // Test tools see a node only from the outside.
    (&["testing/", "tests"], &["testing/", "cli/", "client", "common/", "proto"]),
];

fn is_in(directory: &str, places: &[&str]) -> bool {
    let folder = directory.rfind('/').map(|at| &directory[..=at]);
    places.iter().any(|place| *place == directory || Some(*place) == folder)
}

/// Returns the violations of a crate that uses these others. All are given by their directories.
fn violations(user: &str, used: &[&str]) -> Vec<String> {
    let Some((_, allowed)) = RULES.iter().find(|(places, _)| is_in(user, places)) else {
        return vec![format!("{user} is in no known place")];
    };
    let forbidden = used.iter().filter(|used| !is_in(used, allowed));
    forbidden.map(|used| format!("{user} uses {used}")).collect()
}

#[test]
fn crates_use_only_what_their_folder_allows() {
    let members = members(&manifest("Cargo.toml"));
    let directories: BTreeMap<&str, &str> =
        members.iter().map(|it| (crate_name(it), it.trim_start_matches("crates/"))).collect();
    assert_eq!(directories.len(), members.len(), "two crates have the same directory name");
    let mut found = Vec::new();
    for member in &members {
        let names = dependencies(member);
        let ours = names.iter().filter_map(|name| name.strip_prefix("quorate-"));
        let used: Vec<&str> = ours.map(|name| *directories.get(name).expect(name)).collect();
        found.extend(violations(directories[crate_name(member)], &used));
    }
    assert_none("a crate depends only on what RULES allows for its place", &found);
}

#[test]
fn each_rule_rejects_a_planted_dependency() {
    for (user, allowed, forbidden) in [
        ("common/metrics", &["common/util"][..], "proto"),
        ("proto", &[], "common/util"),
        ("raft", &["common/bugs"], "common/util"),
        ("client", &["proto", "common/tls"], "common/util"),
        ("core/txn", &["core/storage", "raft"], "server/config"),
        ("core/auth", &["common/tls", "proto"], "client"),
        ("server/router", &["server/config", "core/txn"], "client"),
        ("server/node", &["common/util"], "cli/archive"),
        ("kvnode", &["server/node"], "testing/testkit"),
        ("cli/backup", &["cli/archive", "core/placement"], "server/config"),
        ("kvctl", &["client", "core/auth"], "core/storage"),
        ("kvctl", &["cli/backup"], "testing/fake-cluster"),
        ("testing/checker", &[], "proto"),
        ("testing/testkit", &[], "common/util"),
        ("testing/harness", &["testing/checker", "client"], "server/node"),
    ] {
        let used = [allowed, &[forbidden]].concat();
        assert_eq!(violations(user, &used), [format!("{user} uses {forbidden}")]);
    }
}

#[test]
fn a_crate_in_an_unknown_place_is_rejected() {
    for directory in ["new", "tools/new", "core/nested/new"] {
        assert_eq!(violations(directory, &[]), [format!("{directory} is in no known place")]);
    }
}
