use std::cell::{Cell, RefCell};
use std::collections::HashMap;

use super::*;
use crate::cli::RecordFormat;

fn limits() -> LoadLimits {
    LoadLimits { in_flight: 8, rate: None, max_failures: 0 }
}

async fn load<S, F>(
    text: &str,
    limits: LoadLimits,
    journal: Option<Journal>,
    store: S,
) -> LoadSummary
where
    S: Fn(Bytes, Bytes) -> F,
    F: Future<Output = Result<StoredRecord>>,
{
    let records = read_records(
        io::Cursor::new(text.to_owned().into_bytes()),
        Layout::pairs(RecordFormat::Tsv),
        LoadProgress::silent(),
    );
    let store = |record: Record| store(record.key, record.value);
    let loader = Loader::new(store, limits, journal, LoadProgress::silent());
    loader.run(records, &Interrupt::listen()).await
}

fn put(revision: u64) -> StoredRecord {
    StoredRecord { revision, shard: 1, ..StoredRecord::default() }
}

#[tokio::test]
async fn many_at_a_time_but_each_key_in_order() {
    let text: String = (0..300).map(|i| format!("{}\t{i}\n", i % 7)).collect();
    let (in_flight, most) = (Cell::new(0), Cell::new(0));
    let last: RefCell<HashMap<Bytes, u32>> = RefCell::default();
    let loaded = load(&text, limits(), None, |key: Bytes, value: Bytes| {
        in_flight.set(in_flight.get() + 1);
        most.set(most.get().max(in_flight.get()));
        let (in_flight, last) = (&in_flight, &last);
        async move {
            // The first records take longest, so that the order is not kept by accident.
            let number: u32 = str::from_utf8(&value).unwrap().parse().unwrap();
            for _ in 0..(7 - number % 7) * 3 {
                tokio::task::yield_now().await;
            }
            in_flight.set(in_flight.get() - 1);
            let before = last.borrow_mut().insert(key, number);
            assert!(before.is_none_or(|before| before < number), "{before:?} after {number}");
            Ok(put(1))
        }
    })
    .await;
    assert_eq!(loaded.counts, LoadCounts { put: 300, ..LoadCounts::default() });
    assert_eq!(loaded.exit, Exit::Done);
    assert!(most.get() > 1 && most.get() <= 8, "{} at a time", most.get());
}

#[tokio::test]
async fn a_malformed_line_stops_but_what_is_before_it_is_stored() {
    let text = "a\t1\nb\t2\nmalformed\nc\t3\n";
    let stored = RefCell::new(Vec::new());
    let loaded = load(text, limits(), None, |key: Bytes, _| {
        stored.borrow_mut().push(key);
        async { Ok(put(1)) }
    })
    .await;
    assert_eq!(*stored.borrow(), ["a", "b"]);
    assert_eq!(loaded.counts.put, 2);
    assert_eq!(loaded.exit, Exit::Usage);
    let stopped = loaded.stopped.unwrap().message;
    assert!(stopped.starts_with("line 3: expected a key and a value"), "{stopped}");
}

#[tokio::test]
async fn failures_are_counted_and_the_weightiest_decides() {
    let text = "a\t\nb\t\nc\t\nd\t\n";
    let loaded = load(text, limits(), None, |key: Bytes, _| async move {
        match &key[..] {
            b"a" => Err(Failure::new(Exit::Unavailable, "no leader")),
            b"b" => Err(Failure::new(Exit::Unknown, "lost")),
            b"c" => Ok(StoredRecord { unchanged: true, ..put(1) }),
            _ => Ok(put(2)),
        }
    })
    .await;
    assert_eq!(
        loaded.counts,
        LoadCounts { put: 1, unchanged: 1, failed: 1, unknown: 1, expired: 0 }
    );
    assert_eq!(loaded.exit, Exit::Unknown);
    assert!(loaded.stopped.is_none());
}

#[tokio::test]
async fn too_many_failures_stop_the_load() {
    let text: String = (0..1_000).map(|i| format!("{i}\t\n")).collect();
    let limits = LoadLimits { in_flight: 4, rate: None, max_failures: 10 };
    let loaded = load(&text, limits, None, |_, _| async {
        Err(Failure::new(Exit::Unavailable, "no leader"))
    })
    .await;
    // Records in flight when the tenth failed are counted too.
    assert!((10..=14).contains(&loaded.counts.failed), "{:?}", loaded.counts);
    let message = loaded.stopped.unwrap().message;
    assert!(message.contains(&format!("after {} failures", loaded.counts.failed)), "{message}");
    assert_eq!(loaded.exit, Exit::Unavailable);
}

/// Returns the most records that were in flight, when each takes a second.
async fn most_in_flight(value_bytes: usize, is_stored: bool) -> usize {
    let value = "v".repeat(value_bytes);
    let text: String = (0..1_000).map(|i| format!("{i}\t{value}\n")).collect();
    let (sender, records) = mpsc::channel(1_000);
    let reader = RecordReader::new(text.as_bytes(), Layout::pairs(RecordFormat::Tsv));
    reader.for_each(|record| sender.try_send(record).unwrap());
    drop(sender);
    let (in_flight, most) = (Cell::new(0), Cell::new(0));
    let store = |_| async {
        in_flight.set(in_flight.get() + 1);
        most.set(most.get().max(in_flight.get()));
        tokio::time::sleep(Duration::from_secs(1)).await;
        in_flight.set(in_flight.get() - 1);
        if is_stored { Ok(put(1)) } else { Err(Failure::new(Exit::Unavailable, "no leader")) }
    };
    let limits = LoadLimits { in_flight: 300, ..limits() };
    let loader = Loader::new(store, limits, None, LoadProgress::silent());
    loader.run(records, &Interrupt::listen()).await;
    most.get()
}

#[tokio::test(start_paused = true)]
async fn the_window_grows_only_with_small_records_that_are_stored() {
    assert_eq!(most_in_flight(1, true).await, 300);
    assert_eq!(most_in_flight(1, false).await, INITIAL_WINDOW);
    assert_eq!(most_in_flight(WINDOW_BYTES / 128, true).await, 128);
}

#[tokio::test(start_paused = true)]
async fn the_rate_is_an_upper_bound() {
    let text: String = (0..50).map(|i| format!("{i}\t\n")).collect();
    let started = Instant::now();
    let limits = LoadLimits { rate: Some(200), ..limits() };
    let loaded = load(&text, limits, None, |_, _| async { Ok(put(1)) }).await;
    assert_eq!(loaded.counts.put, 50);
    let took = started.elapsed();
    assert!(took >= Duration::from_millis(49 * 5), "50 records at 200/s took {took:?}");
}

#[tokio::test]
async fn the_journal_has_a_line_for_each_acknowledgement() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("journal");
    let journal = Journal::create(&path).unwrap();
    let limits = LoadLimits { in_flight: 1, ..limits() };
    let loaded = load(
        "a\\t\t1\nb\t2\nc\t3\n",
        limits,
        Some(journal),
        |key: Bytes, value: Bytes| async move {
            let revision = str::from_utf8(&value).unwrap().parse().unwrap();
            if key == "b" { Err(Failure::new(Exit::Unknown, "lost")) } else { Ok(put(revision)) }
        },
    )
    .await;
    assert_eq!(loaded.counts.unknown, 1);
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "a\\t\t1\t1\nc\t3\t1\n");
    assert!(Journal::create(&path).is_err(), "an old journal was overwritten");
}

/// A record may become due between two readings of the clock, with nothing in flight that would
/// wake the load again.
#[tokio::test]
async fn a_record_that_becomes_due_during_the_check_does_not_stall_the_load() {
    let text: String = (0..100_000).map(|i| format!("{i}\t\n")).collect();
    let limits = LoadLimits { rate: Some(100_000), ..limits() };
    let loader = load(&text, limits, None, |_, _| async { Ok(put(1)) });
    let loaded = tokio::time::timeout(Duration::from_secs(20), loader).await;
    assert_eq!(loaded.expect("the load does not stall").counts.put, 100_000);
}
