//! The harness's network namespaces, slow disks and CPU limits, which work with any server.

use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_harness::links::Link;
use quorate_harness::namespaces::Namespaces;
use quorate_harness::slow_disk::SlowDisk;
use quorate_testkit::cgroups::{Cgroup, Limit};

/// The means to inject faults into a cluster, whose nodes are named by index.
#[derive(Debug, Default)]
pub(crate) struct Faults {
    namespaces: Option<Namespaces>,
    disks: Vec<SlowDisk>,
    /// The node whose disk is slow, and its number of syncs before that.
    slowed: Option<(usize, u64)>,
    starved: Option<Cgroup>,
}

fn id(node: usize) -> u64 {
    node as u64 + 1
}

impl Faults {
    /// Creates the namespace of a node with these ports, and returns its address.
    pub(super) fn add_namespace(
        &mut self,
        node: usize,
        client: u16,
        peer: u16,
    ) -> io::Result<Ipv4Addr> {
        let namespaces = self.namespaces.get_or_insert_with(Namespaces::create);
        namespaces.add(id(node), client, peer).map(|it| it.linked).map_err(io::Error::other)
    }

    /// Mounts the next node's disk under `home`, and links its data directory to it.
    pub(super) fn add_disk(&mut self, home: &Path, data: &Path) -> io::Result<()> {
        let disk = SlowDisk::new_in(home)?;
        std::os::unix::fs::symlink(disk.path(), data)?;
        self.disks.push(disk);
        Ok(())
    }

    /// Makes a node's command run in its namespace, if it has one.
    pub(super) fn enter(
        &self,
        node: usize,
        command: (PathBuf, Vec<String>),
    ) -> (PathBuf, Vec<String>) {
        let Some(namespaces) = &self.namespaces else { return command };
        let network = format!("--net={}", namespaces.file(id(node)).display());
        let first = [network, command.0.display().to_string()];
        ("nsenter".into(), first.into_iter().chain(command.1).collect())
    }

    /// Sets the state of the connections that the first node of each pair opens to the second.
    pub(crate) fn set_links(&mut self, links: &[(usize, usize)], link: Link) {
        let links: Vec<_> = links.iter().map(|(from, to)| (id(*from), id(*to))).collect();
        self.namespaces.as_mut().expect("the cluster has namespaces").set(&links, link);
    }

    pub(crate) fn delay_syncs(&mut self, node: usize, delay: Duration) {
        self.disks[node].set_sync(delay);
        self.slowed = Some((node, self.disks[node].syncs()));
    }

    pub(crate) fn delay_reads(&mut self, node: usize, delay: Duration) {
        self.disks[node].set_read(delay);
    }

    pub(crate) fn limit_bandwidth(&mut self, node: usize, kilobits: u32) -> Result<(), String> {
        let namespaces = self.namespaces.as_ref().expect("the cluster has namespaces");
        namespaces.limit_bandwidth(id(node), kilobits)
    }

    /// Limits a process to this percentage of a CPU.
    pub(crate) fn limit_cpu(&mut self, pid: u32, percent: u64) -> Result<(), String> {
        let [quota, period] = [percent, 100].map(Duration::from_millis);
        self.starved = Some(Cgroup::new(pid, Limit::Cpu { quota, period })?);
        Ok(())
    }

    /// Whether a packet was dropped by a filter, a sync delayed, or a process throttled.
    pub(crate) fn had_effect(&self) -> bool {
        self.namespaces.as_ref().is_some_and(|it| it.met() > 0)
            || self.starved.as_ref().is_some_and(|group| group.hits() > 0)
            || self.slowed.is_some_and(|(node, before)| self.disks[node].syncs() > before + 1)
    }
}
