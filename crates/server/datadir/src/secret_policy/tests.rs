//! Tests of when a node may start without a secret.

use std::collections::BTreeMap;
use std::path::Path;

use quorate_config::{Environment, Layers, resolve};
use quorate_proto::ids::Incarnation;
use quorate_proto::raft::v1::StoredAuth;
use quorate_proto::v1::AuthState;
use quorate_raft::NodeId;
use tempfile::tempdir;

use super::*;
use crate::identity::ClusterIdentity;

const CLUSTER: (Key, &str) = (Key::InitialCluster, "1=127.0.0.1:7401,2=127.0.0.1:7402");

fn config(dir: &Path, flags: &[(Key, &str)]) -> Config {
    let flags = flags.iter().map(|(key, value)| (*key, (*value).to_owned())).collect();
    let layers = Layers::new(flags, &Environment::default(), None).unwrap();
    Config { data_dir: dir.to_owned(), ..resolve(&layers, 1 << 30).unwrap().config }
}

fn open(config: &mut Config) -> Result<(Identity, Option<ClusterSecret>), Fatal> {
    super::open(DataDir::open(&config.data_dir)?, config)
}

/// Returns whether the node starts with a secret.
fn start(dir: &Path, flags: &[(Key, &str)]) -> Result<bool, String> {
    open(&mut config(dir, flags)).map(|(_, secret)| secret.is_some()).map_err(|it| it.to_string())
}

/// Counts a boot as the versions without the marker do.
fn start_older_version(dir: &Path) {
    Identity::open(DataDir::open(dir).unwrap(), NodeId(1)).unwrap();
    fs::write(dir.join("README"), "of an older version").unwrap();
}

fn form_without_secret(dir: &Path) {
    let (identity, _) = open(&mut config(dir, &[CLUSTER])).unwrap();
    let members = [(NodeId(1), identity.incarnation()), (NodeId(2), Incarnation(2))];
    identity.set_formed(ClusterIdentity::new("quorate", BTreeMap::from(members), 1, 3)).unwrap();
}

#[track_caller]
fn assert_requires_secret(dir: &Path) {
    // Twice, because a refused start must not make the next one succeed.
    for _ in 0..2 {
        let error = start(dir, &[CLUSTER]).unwrap_err();
        assert!(error.contains("has been used with a secret"), "{error}");
    }
}

#[test]
fn the_marker_holds_the_boot_counter() {
    let dir = tempdir().unwrap();
    let marker = dir.path().join("NO_SECRET");
    for expected in ["1\n", "2\n"] {
        assert_eq!(start(dir.path(), &[CLUSTER]), Ok(false));
        assert_eq!(fs::read_to_string(&marker).unwrap(), expected);
    }
    // The state after a crash between the marker and the identity.
    fs::write(&marker, "3\n").unwrap();
    assert_eq!(start(dir.path(), &[CLUSTER]), Ok(false));
    fs::write(&marker, "damaged").unwrap();
    assert_eq!(start(dir.path(), &[CLUSTER]), Ok(false), "a secret would have removed it");
    start_older_version(dir.path());
    fs::write(&marker, "damaged").unwrap();
    assert_requires_secret(dir.path());
}

#[test]
fn a_secret_is_required_once_it_was_read() {
    let dir = tempdir().unwrap();
    let file = dir.path().join("cluster.secret");
    let flags = [CLUSTER, (Key::SecretFile, file.to_str().unwrap())];
    form_without_secret(dir.path());
    assert!(start(dir.path(), &flags).unwrap_err().contains("does not exist"));
    assert_eq!(start(dir.path(), &[CLUSTER]), Ok(false));
    secret::create(&file, false).unwrap();
    assert_eq!(start(dir.path(), &flags), Ok(true));
    assert_requires_secret(dir.path());
}

#[test]
fn the_secret_of_a_single_node_counts() {
    let dir = tempdir().unwrap();
    assert_eq!(start(dir.path(), &[]), Ok(true));
    assert_requires_secret(dir.path());
    assert_eq!(start(dir.path(), &[]), Ok(true));
}

#[test]
fn a_start_by_an_older_version_invalidates_the_marker() {
    let dir = tempdir().unwrap();
    form_without_secret(dir.path());
    start_older_version(dir.path());
    assert_requires_secret(dir.path());
}

#[test]
fn only_the_first_release_needs_no_marker() {
    let dir = tempdir().unwrap();
    let readme = dir.path().join("README");
    start_older_version(dir.path());
    assert_requires_secret(dir.path());
    fs::remove_file(&readme).unwrap();
    assert_requires_secret(dir.path());
    let text = "This directory belongs to one Quorate node (kvnode). Nothing in it is meant to be \
                edited.\n\nIDENTITY";
    fs::write(&readme, text).unwrap();
    // The first start replaces the README.
    for _ in 0..2 {
        assert_eq!(start(dir.path(), &[CLUSTER]), Ok(false));
    }
}

#[test]
fn a_member_restarts_without_initial_cluster() {
    let dir = tempdir().unwrap();
    form_without_secret(dir.path());
    let error = start(dir.path(), &[(Key::Cert, "c"), (Key::CertKey, "k")]).unwrap_err();
    assert!(error.contains("require a secret"), "{error}");
    let mut config = config(dir.path(), &[]);
    assert!(open(&mut config).unwrap().1.is_none());
    assert!(config.shares_listener());
}

#[test]
fn enabled_authentication_requires_a_secret() {
    let dir = tempdir().unwrap();
    form_without_secret(dir.path());
    let state = AuthState { mode: AuthMode::Enabled.into(), ..AuthState::default() };
    auth_file::write(dir.path(), &StoredAuth { state: Some(state), reset_of: 0 }).unwrap();
    assert!(start(dir.path(), &[CLUSTER]).unwrap_err().contains("with authentication"));
}
