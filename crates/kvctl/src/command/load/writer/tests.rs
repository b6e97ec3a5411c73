use quorate_client::ClientConfig;
use quorate_client::api::Reason;
use quorate_fake_cluster::{Calls, FakeCluster, Step};

use super::*;

fn writer(fake: &FakeCluster, timeout: Duration) -> RecordWriter {
    let client = Client::new(ClientConfig::new(&fake.addresses).unwrap().timeout(timeout));
    RecordWriter::new(client, WriteMode::IfChanged, None, None, None, 1)
}

const PATIENT: Duration = Duration::from_secs(30);

/// Parses words such as `a=1`.
fn records(text: &'static str) -> Vec<Record> {
    let record = |(key, value): (&'static str, &'static str)| Record {
        line: 1,
        end: 0,
        key: key.into(),
        value: value.into(),
        expires_at_ms: 0,
    };
    text.split(' ').filter_map(|word| word.split_once('=')).map(record).collect()
}

/// Describes each result by its revision or its exit code.
fn outcomes(results: &[Result<StoredRecord>]) -> Vec<String> {
    let outcome = |result: &Result<StoredRecord>| match result {
        Ok(stored) if stored.expired => "expired".to_owned(),
        Ok(stored) if stored.unchanged => format!("unchanged at {}", stored.revision),
        Ok(stored) => format!("put at {}", stored.revision),
        Err(failure) => format!("{:?}", failure.exit),
    };
    results.iter().map(outcome).collect()
}

#[tokio::test]
async fn a_batch_writes_only_the_records_that_differ_and_have_not_expired() {
    let fake = FakeCluster::single();
    let writer = writer(&fake, PATIENT);
    assert_eq!(outcomes(&writer.store_batch(records("a=1 b=1")).await), ["put at 1"; 2]);
    let mut again = records("a=1 b=2 c=1 d=1");
    again[3].expires_at_ms = 1;
    let results = writer.store_batch(again).await;
    assert_eq!(outcomes(&results), ["unchanged at 1", "put at 2", "put at 2", "expired"]);
    assert_eq!(fake.state().store.rows.keys().collect::<Vec<_>>(), ["a", "b", "c"]);
}

#[tokio::test]
async fn after_a_refusal_each_record_gets_its_own_result() {
    let fake = FakeCluster::single();
    // The read succeeds. The batch is refused, and then the first record.
    fake.script(1, [Step::Answer, Step::Refuse(Reason::BadValue), Step::Refuse(Reason::BadValue)]);
    let results = writer(&fake, PATIENT).store_batch(records("a=1 b=1 c=1")).await;
    assert_eq!(outcomes(&results), ["Usage", "put at 1", "put at 2"]);

    fake.always_on(1, Calls::Reads, Step::Refuse(Reason::BadKey));
    let results = writer(&fake, PATIENT).store_batch(records("d=1 e=1")).await;
    assert_eq!(outcomes(&results), ["put at 3", "put at 4"]);
}

#[tokio::test]
async fn an_unknown_outcome_is_that_of_each_written_record_and_has_no_write_id() {
    let fake = FakeCluster::single();
    writer(&fake, PATIENT).store_batch(records("a=1")).await;
    fake.always_on(1, Calls::Writes, Step::Hang);
    let results = writer(&fake, Duration::from_secs(3)).store_batch(records("a=1 b=1 c=1")).await;
    assert_eq!(outcomes(&results), ["unchanged at 1", "Unknown", "Unknown"]);
    assert!(results[1].as_ref().unwrap_err().write().is_none());
}
