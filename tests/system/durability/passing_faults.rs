//! A single node loses nothing to a fault that passes, and needs no help but a restart.

#![cfg(feature = "full")]

use std::assert_matches;
use std::fs;

use quorate_proto::v1::NodePhase;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::named::{check, fill};
use quorate_tests::needs::{Need, met};
use quorate_tests::slow_disk::{DiskFault, SlowDisk};
use quorate_tests::{Cluster, ClusterOptions, Exit, until, until_async};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use tokio::task::block_in_place;

const KEYS: u32 = 20;

/// A node with the keys "before", on a disk that can fail.
struct Subject {
    /// Declared before the disk, so that no file is open when that is unmounted.
    cluster: Cluster,
    disk: SlowDisk,
}

impl Subject {
    async fn start(flags: &[&str]) -> Self {
        let disk = SlowDisk::with_faults(|_| Ok(())).expect("a disk");
        let mut cluster = Cluster::prepare(ClusterOptions::of(1, 1, flags));
        cluster.set_data_dir(1, disk.path().join("data"));
        cluster.start_all().await;
        fill(&cluster.client(), "before", KEYS).await;
        Self { cluster, disk }
    }

    fn stop_and_remount(&mut self) {
        assert_eq!(block_in_place(|| self.cluster.stop(1)), Exit::Code(0));
        self.disk.remount().expect("a new mount");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_after_a_failed_sync_and_a_restart_outlast_the_page_cache() {
    if !met("writes_after_a_failed_sync_and_a_restart_outlast_the_page_cache", Need::Fuse) {
        return;
    }
    for (store, file) in [("file", "data/log/"), ("file", "data/MARK"), ("sled", "data/sled/db")] {
        let mut subject = Subject::start(&["--log-store", store]).await;
        subject.disk.inject(file, &DiskFault::FailedSync).expect("a fault");
        let client = subject.cluster.client();
        let put = tokio::spawn(async move { client.put("unsure", vec![7; 20_000]).await });
        assert_eq!(block_in_place(|| subject.cluster.wait_exit(1)), Exit::Code(21), "{file}");
        put.abort();

        subject.cluster.start_all().await;
        fill(&subject.cluster.client(), "after", KEYS).await;
        // A clean stop would write all that is needed once more.
        subject.cluster.kill(1);
        subject.disk.remount().expect("a new mount");
        subject.cluster.start_all().await;
        for name in ["before", "after"] {
            check(&subject.cluster.client(), name, KEYS).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_without_space_exits_with_a_code_that_is_restarted() {
    if !met("a_start_without_space_exits_with_a_code_that_is_restarted", Need::Fuse) {
        return;
    }
    let mut subject = Subject::start(&[]).await;
    subject.stop_and_remount();
    for file in ["", "data/README", "data/MARK", "data/log/", "data/sled/"] {
        subject.disk.inject(file, &DiskFault::NoSpace).expect("a fault");
        subject.cluster.start_node(1);
        let exit = block_in_place(|| subject.cluster.wait_exit(1));
        assert_matches!(exit, Exit::Code(20 | 21), "{file}: {}", subject.cluster.log(1));
        subject.disk.free_space();
    }
    subject.cluster.start_all().await;
    check(&subject.cluster.client(), "before", KEYS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_storage_has_failed_serves_once_the_read_errors_end() {
    if !met("a_node_whose_storage_has_failed_serves_once_the_read_errors_end", Need::Fuse) {
        return;
    }
    let mut subject = Subject::start(&[]).await;
    // After a clean stop, the log could do without the file.
    subject.cluster.kill(1);
    let name = "data/log/00000000000000000001.log";
    let (path, new) = (subject.disk.path().join(name), subject.disk.path().join("new"));
    fs::copy(&path, &new).expect("a copy");
    subject.disk.remount().expect("a new mount");
    subject.disk.inject(name, &DiskFault::LastingReadError(0..1)).expect("a fault");
    subject.cluster.start_node(1);
    let failed = until_async("the storage has failed", TIMEOUT, || async {
        subject.cluster.status(1).await.filter(|it| it.phase() == NodePhase::StorageFailed)
    })
    .await;
    assert!(failed.detail.starts_with("cannot read"), "it is no damage: {}", failed.detail);
    fs::rename(new, path).expect("the file is readable again");
    subject.cluster.wait_ready().await;
    check(&subject.cluster.client(), "before", KEYS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_descriptors_continues_its_log_file() {
    let mut cluster = Cluster::start(ClusterOptions::of(1, 1, &["--value-store", "sled"])).await;
    let client = cluster.client();
    client.put("large", "").await.expect("a put");
    let pid = Pid::from_raw(cluster.pid(1).try_into().expect("a process id"));
    let none = Rlimit { current: Some(0), ..rustix::process::getrlimit(Resource::Nofile) };
    let limit = prlimit(pid, Resource::Nofile, none).expect("a lower limit");
    assert_eq!(limit.current, limit.maximum, "a node may open as many files as it is allowed to");
    for round in 0..20 {
        client.put("large", vec![round; 900_000]).timeout(TIMEOUT).await.expect("a put");
    }
    until("the node says that it has no new file", TIMEOUT, || {
        cluster.log(1).contains("log: continuing in the last file").then_some(())
    });
    cluster.kill(1);
    cluster.start_all().await;
    assert_eq!(cluster.client().get("large").await.expect("a read").value, vec![19; 900_000]);
}
