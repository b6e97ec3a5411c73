//! Another directory takes the place of one that a node is using.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_tests::needs::{Need, met};
use quorate_tests::ports::{Port, lease};
use quorate_tests::{Exit, WatchedProcess, binaries, slots};
use quorate_util::pinned::PinnedDir;
use tempfile::TempDir;

/// A host whose directory `volume` holds the data and the audit log of a stopped node.
struct Host {
    home: TempDir,
    ports: Vec<Port>,
}

impl Host {
    fn new() -> Self {
        slots::reserve(1);
        let host = Self { home: tempfile::tempdir().expect("a directory"), ports: lease(4) };
        drop(host.start("--data-dir volume --audit-dir volume", "storage: open"));
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn command(&self, flags: &str) -> Command {
        let mut command = Command::new(binaries::path("kvnode"));
        command.args(["start", "--shards=1", "--listen", &self.ports[0].address()]);
        command.args(flags.split(' ')).current_dir(self.home.path());
        command
    }

    fn start(&self, flags: &str, awaited: &str) -> WatchedProcess {
        let mut node = WatchedProcess::spawn(&mut self.command(flags));
        node.line(&[awaited]);
        node
    }

    fn discovery_flags(&self, founders: usize) -> String {
        let peers = Vec::from_iter(self.ports[1..=founders].iter().map(Port::address));
        format!(
            "--data-dir data --name a --secret-file volume/secret --peer-listen {} --discover {} \
             --expect {founders}",
            peers[0],
            peers.join(",")
        )
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.path(from), self.path(to)).expect("a rename");
    }

    /// Renames the volume to `name` until the node has stopped.
    fn assert_stops_on_replacing(&self, node: WatchedProcess, name: &str) {
        let before = files(&self.path("volume"));
        self.rename(name, "hidden");
        self.rename("volume", name);
        assert_stops(node, name);
        self.rename(name, "volume");
        assert!(files(&self.path("volume")) == before, "the volume was changed");
        fs::remove_dir_all(self.path("hidden")).expect("a removal");
    }
}

fn files(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|it| files(&it.expect("an entry").path())).collect(),
        Err(_) => [(path.to_owned(), fs::read(path).expect("a file"))].into(),
    }
}

fn assert_stops(mut node: WatchedProcess, name: &str) {
    node.line(&[&format!("\"{name} was replaced or removed"), &format!("(--{name}-dir)")]);
    assert_eq!(node.wait_exit(), Exit::Code(10));
}

#[test]
fn a_node_stops_in_every_phase_and_leaves_the_other_directory_unchanged() {
    let host = Host::new();
    host.assert_stops_on_replacing(host.start(&host.discovery_flags(3), "cluster: "), "data");
    let flags = "--data-dir data --audit-dir audit";
    for name in ["data", "audit"] {
        host.assert_stops_on_replacing(host.start(flags, "storage: open"), name);
    }
    fs::remove_dir_all(host.path("data/sled")).unwrap();
    host.assert_stops_on_replacing(host.start(flags, "\"data/sled is missing"), "data");
}

#[test]
#[cfg(feature = "full")]
fn a_node_that_executes_itself_again_accepts_only_the_same_directory() {
    let host = Host::new();
    let node = host.start(&host.discovery_flags(1), "storage: open");
    let environment = fs::read_to_string(format!("/proc/{}/environ", node.pid())).unwrap();
    drop(node);
    host.rename("data", "hidden");
    fs::create_dir(host.path("data")).unwrap();
    let mut again = host.command(&host.discovery_flags(1));
    again.envs(environment.split('\0').filter_map(|it| it.split_once('=')));
    assert_stops(WatchedProcess::spawn(&mut again), "data");
    assert!(files(&host.path("data")).is_empty());
}

/// A bind mount that is detached on drop, even while it is in use.
struct Mount(PathBuf);

impl Mount {
    fn new(from: &Path, at: &Path) -> Self {
        let status = Command::new("mount").arg("--bind").args([from, at]).status();
        assert!(status.expect("mount runs").success());
        Self(at.to_owned())
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[test]
#[cfg(feature = "full")]
fn a_mount_and_an_unmount_stop_the_node() {
    if !met("a_mount_and_an_unmount_stop_the_node", Need::LoopMount) {
        return;
    }
    let host = Host::new();
    let (data, volume) = (host.path("data"), host.path("volume"));
    let start =
        || (host.start("--data-dir data", "storage: open"), PinnedDir::open(&data).unwrap());

    let (before, (node, under)) = (files(&volume), start());
    let mount = Mount::new(&volume, &data);
    // The node may stop before it creates a file, so the test creates one in the same way.
    fs::write(under.path().join("after-mount"), "").unwrap();
    assert_stops(node, "data");
    assert!(files(&volume) == before, "the volume was changed");

    let (before, (node, mounted)) = (files(under.path()), start());
    drop(mount);
    fs::write(mounted.path().join("after-unmount"), "").unwrap();
    assert_stops(node, "data");
    assert!(files(under.path()) == before, "the mount point was changed");
}
