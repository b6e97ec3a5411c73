//! Starts and stops the cluster of a run.

use std::path::Path;
use std::process::Command;
use std::{fs, io};

use quorate_client::Order;
use rand::rngs::StdRng;
use tokio::task::block_in_place;

use super::ballast;
use super::plan::Plan;
use crate::binaries;
use crate::cluster::{Cluster, Exit, TIMEOUT};
use crate::faults::{FaultKind, FaultResources};
use crate::keyspace::{NAME, READER, VOTER};
use crate::wait::until_async;

/// A cluster and its fault resources, in drop order.
pub(super) struct Testbed {
    pub(super) cluster: Cluster,
    pub(super) resources: FaultResources,
}

impl Testbed {
    /// Starts the nodes and creates the workload's keyspace.
    pub(super) async fn start(plan: &Plan, random: &mut StdRng) -> Testbed {
        let mut cluster = Cluster::prepare(plan.options(random));
        let readers = plan.readers();
        for id in cluster.ids() {
            cluster.set_binary(id, plan.program.clone());
            if !readers.is_empty() {
                let (label, value) = if readers.contains(&id) { READER } else { VOTER };
                cluster.set_env(id, "QUORATE_LOCALITY", format!("{label}={value}"));
            }
            // Repair would hide divergent replicas. Older releases would reject this as a flag.
            let repair_after = if plan.faults.contains(&FaultKind::Repair) { "3s" } else { "0ms" };
            cluster.set_env(id, "QUORATE_REPAIR_AFTER", repair_after);
            if plan.auto_reshard {
                for (name, value) in ballast::ENVIRONMENT {
                    cluster.set_env(id, name, value);
                }
            }
            if let Some(bug) = &plan.bug {
                cluster.set_env(id, "QUORATE_SEEDED_BUG", bug);
            }
        }
        if plan.uses_etcd() {
            cluster.serve_etcd(NAME);
        }
        if plan.is_secure() {
            cluster.secure();
        }
        let resources = FaultResources::prepare(&mut cluster, &plan.faults, plan.older.as_deref());
        let mut testbed = Testbed { cluster, resources };
        testbed.cluster.start_all().await;
        if let Some(keyspace) = plan.keyspace {
            let create = Order::CreateKeyspace(keyspace.definition(plan.workload, plan.shards));
            let client = testbed.cluster.client();
            until_async("the keyspace is created", TIMEOUT, || async {
                // An attempt that times out may still succeed, and then the next one fails.
                let _ = client.admin(create.clone()).await;
                client.map().await.ok()?.keyspace_named(NAME).map(|_| ())
            })
            .await;
            testbed.cluster.settle().await.expect("its replicas are placed");
        }
        if plan.workload.crdt().is_some() {
            testbed.cluster.wait_writers_open().await.expect("its writers open");
        }
        testbed
    }

    /// Stops the nodes gracefully, saves their logs and inspects their data. Returns the committed
    /// entries and any damage found.
    pub(super) fn stop(
        mut self,
        directory: &Path,
        violations: &mut Vec<String>,
    ) -> io::Result<(Vec<u8>, Vec<String>)> {
        let cluster = &mut self.cluster;
        block_in_place(|| {
            let (mut entries, mut damage) = (Vec::new(), Vec::new());
            cluster.ids().into_iter().for_each(|id| cluster.send_sigterm(id));
            for id in cluster.ids() {
                let exit = cluster.wait_exit(id);
                if exit != Exit::Code(0) {
                    violations.push(format!("n{id} exited with {exit:?} on SIGTERM"));
                }
                fs::write(directory.join(format!("n{id}.log")), cluster.log(id))?;
                let mut inspect = Command::new(binaries::path("kvnode"));
                inspect
                    .arg("inspect")
                    .arg("--data-dir")
                    .arg(&cluster.node(id).data)
                    .arg("--entries");
                let inspected = inspect.output()?;
                if !inspected.status.success() {
                    let said = String::from_utf8_lossy(&inspected.stderr).into_owned();
                    damage.push(format!("n{id}: {}", said.trim()));
                }
                entries.extend(inspected.stdout);
            }
            Ok((entries, damage))
        })
    }
}
