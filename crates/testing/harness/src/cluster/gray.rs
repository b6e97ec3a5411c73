//! Gray failures: one cut link or one slow disk.

use std::io;

use super::Cluster;
use crate::links::Link;
use crate::slow_disk::SlowDisk;

impl Cluster {
    /// Silently drops the traffic between two nodes, until [`Cluster::reconnect`].
    pub fn cut_link(&self, one: u64, other: u64) {
        self.links().set_all(&[(one, other), (other, one)], Link::Blackhole);
    }

    /// As [`Cluster::cut_link`], but only for the connections that `from` opens.
    pub fn cut_one_way(&self, from: u64, to: u64) {
        self.links().set(from, to, Link::Blackhole);
    }

    /// Gives each node a disk whose syncs can be delayed. Call it before the first start.
    ///
    /// # Errors
    /// Fails if FUSE file systems cannot be mounted.
    pub fn use_slow_disks(&mut self) -> io::Result<()> {
        for id in self.ids() {
            let disk = SlowDisk::new()?;
            self.set_data_dir(id, disk.path().join("data"));
            self.slow_disks.insert(id, disk);
        }
        Ok(())
    }

    /// Returns the disk that [`Cluster::use_slow_disks`] gave to a node.
    ///
    /// # Panics
    /// If it has none.
    #[must_use]
    pub fn slow_disk(&self, id: u64) -> &SlowDisk {
        self.slow_disks.get(&id).expect("`use_slow_disks` was called")
    }
}
