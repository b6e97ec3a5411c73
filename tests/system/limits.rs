//! Checks of limits and error messages, which share one node. Each lives with its feature.

use std::panic::AssertUnwindSafe;

use futures::FutureExt;
use quorate_tests::{Cluster, ClusterOptions};

use crate::cluster::membership::kvctl;
use crate::{api, backup, crdt, etcd, keyspaces, transactions};

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_is_refused_with_its_cause_and_changes_nothing() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(1, 4, &[]));
    cluster.serve_etcd(etcd::KEYSPACE);
    cluster.start_all().await;
    let mut failed = Vec::new();
    // A check that fails does not hide the later ones.
    macro_rules! check {
        ($check:path) => {
            if AssertUnwindSafe(Box::pin($check(&cluster))).catch_unwind().await.is_err() {
                failed.push(stringify!($check));
            }
        };
    }

    // These need an idle log, or no keyspace but their own.
    check!(transactions::limits::a_transaction_beyond_a_limit_names_it_and_changes_nothing);
    check!(keyspaces::lifecycle::bad_input_and_dry_runs_change_nothing);
    check!(backup::backups::bad_input_is_explained_and_changes_nothing);

    kvctl(&cluster, &format!("keyspace create {} --etcd", etcd::KEYSPACE), 0);
    etcd::wait_serving(&etcd::connect(&cluster, 1)).await;
    check!(etcd::api::a_transaction_beyond_a_limit_changes_nothing);
    check!(api::bounds::a_call_with_a_second_message_is_refused);
    check!(api::bounds::a_long_list_is_refused_before_it_is_decoded);
    check!(api::bad_input::requests_over_a_limit_or_without_a_meaning_are_refused_with_a_reason);
    check!(api::bad_input::an_extreme_staleness_bound_does_not_stop_the_node);
    check!(api::ttl::a_bad_ttl_is_refused_and_changes_nothing);
    check!(crdt::errors::bad_input_changes_nothing);
    assert!(failed.is_empty(), "{failed:#?}");
}
