//! Every kind of keyspace through an upgrade.

#![cfg(feature = "full")]

use std::collections::BTreeSet;
use std::fs;

use quorate_proto::version::FEATURE_LEVEL;
use quorate_tests::{frozen, programs};

use super::keyspaces::run_released;
use super::wait_version;
use crate::cluster::membership::kvctl;
use crate::compat::frozen::features::{prepare, run, served, set_up, write};

/// Deletes a key and creates it again, which has another effect from level 6 on.
const RECREATE: &str = r#"{"op": "delete", "key": "b"}, {"op": "put", "key": "b", "value": "2"}"#;

const RECREATIONS: &[(&str, &str)] = &[
    ("put", "-k logs b 1"),
    ("txn", "-k logs DIR/local.json"),
    ("txn", "-k logs DIR/spanning.json"),
];

/// `wait_converged` compares the digests of old and new replicas.
#[tokio::test(flavor = "multi_thread")]
async fn released_commands_have_the_same_effect_on_old_and_new_nodes() {
    for version in frozen::releases_to_run(3) {
        let (mut cluster, seen) = (prepare(), &mut BTreeSet::new());
        for (name, more) in
            [("local.json", ""), ("spanning.json", r#", {"op": "increment", "key": "z"}"#)]
        {
            let program = format!(r#"{{"then": [{RECREATE}{more}]}}"#);
            fs::write(cluster.directory().join(name), program).unwrap();
        }
        for id in cluster.ids() {
            cluster.set_binary(id, Some(programs::released(&version, "kvnode")));
        }
        cluster.start_all().await;
        set_up(&cluster, seen).await;
        // A killed node replays its log since the last checkpoint.
        for id in [1, 2] {
            write(&cluster, &id.to_string(), seen).await;
            run(&cluster, RECREATIONS, seen);
            cluster.kill(id);
            cluster.set_binary(id, None);
            cluster.start_all().await;
            cluster.wait_converged().await;
        }
        let backup = cluster.directory().join("backup").display().to_string();
        run_released(&version, &cluster, &format!("backup create {backup}"));
        let before = served(&cluster, cluster.directory()).await;

        cluster.kill(3);
        cluster.set_binary(3, None);
        cluster.start_all().await;
        wait_version(&cluster, FEATURE_LEVEL).await;
        assert_eq!(served(&cluster, cluster.directory()).await, before);

        write(&cluster, "3", seen).await;
        kvctl(&cluster, &format!("backup create {backup} --incremental"), 0);
        kvctl(&cluster, &format!("backup restore {backup} --keyspaces k8s --as restored"), 0);
        assert_eq!(kvctl(&cluster, "-k restored get a", 0).trim(), "3");
        cluster.wait_converged().await;
    }
}
