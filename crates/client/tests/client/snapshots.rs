//! Snapshot reads keep one cut over pages, retries and the reads of a transaction.

use std::time::Duration;

use quorate_client::api::{Partitioner, Reason};
use quorate_client::txn::{self, Transaction};
use quorate_fake_cluster::{FakeCluster, Step, failure};

use crate::client;

/// Returns the cuts of the reads since the last call.
fn cuts_read(fake: &FakeCluster) -> Vec<u64> {
    fake.state().reads.drain(..).map(|(_, options)| options.at).collect()
}

#[tokio::test]
async fn pages_and_retries_keep_the_cut() {
    let fake = FakeCluster::single();
    let client = client(&fake).await;
    client.batch().put("a", "").put("b", "").put("c", "").put("d", "").await.unwrap();
    fake.state().message_rows = 1;
    fake.state().scan_breaks_after = Some(1);
    let mut rows = client.scan().snapshot().page_size(2).rows();
    while rows.next().await.unwrap().is_some() {}
    assert_eq!((rows.cut(), cuts_read(&fake)), (Some(1), vec![1; 3]));

    fake.state().key_failures.insert("b".into(), [failure(Reason::NoLeader)].into());
    assert!(client.multi_get(["a", "b"]).snapshot().await.iter().all(Result::is_ok));
    assert_eq!(cuts_read(&fake), [2, 2]);

    let cut = client.cut().strict().await.unwrap();
    client.get("a").at(cut.time).await.unwrap();
    client.scan().at(cut.time).count().await.unwrap();
    assert_eq!((cut.strict, cuts_read(&fake)), (true, vec![3, 3]));
}

#[tokio::test]
async fn each_run_of_a_transaction_reads_at_one_cut_if_the_keyspace_records() {
    let fake = FakeCluster::single();
    {
        let mut state = fake.state();
        let settings = &mut state.create_keyspace("bank", Partitioner::Range).settings;
        settings.get_or_insert_default().retention = Duration::from_secs(60).try_into().ok();
        // The first commit has a conflict.
        state.commit_responses.push_back(Default::default());
    }
    let client = client(&fake).await;
    let bank = client.keyspace("bank");
    let body = |tx: Transaction| async move {
        tokio::try_join!(tx.get("a"), tx.scan(txn::prefix("z")).into_future())
    };
    bank.transact(body).await.unwrap();
    assert_eq!(cuts_read(&fake), [1, 1, 2, 2]);

    client.transact(body).await.unwrap();
    bank.transact(body).without_snapshot().await.unwrap();
    fake.script(1, [Step::Refuse(Reason::NotRecording)]);
    bank.transact(body).await.unwrap();
    assert_eq!(cuts_read(&fake), [0; 6]);
}
