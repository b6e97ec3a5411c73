//! Tests of trials against a fake store, with a paused clock.

use std::cell::Cell;
use std::sync::Mutex;

use super::super::store::Found;
use super::*;

/// The requests that the fake store received.
#[derive(Default)]
struct Asked {
    /// Keys that were written, in order.
    written: Vec<Bytes>,
    values: std::collections::BTreeSet<Bytes>,
    reads: u64,
    /// How many of these were stale.
    stale: u64,
    /// The revisions of the keys that were swapped; others are at 7.
    revisions: HashMap<Bytes, u64>,
}

#[derive(Clone)]
struct Scripted {
    asked: Arc<Mutex<Asked>>,
    /// How long an operation takes.
    takes: Duration,
    /// Every nth write fails, or none if 0.
    fails_each: usize,
    /// The size of the values that reads return.
    reads: usize,
}

impl Scripted {
    fn new(takes: Duration) -> Scripted {
        Scripted { asked: Arc::default(), takes, fails_each: 0, reads: 100 }
    }
}

impl Store for Scripted {
    fn begin_at(&mut self, _: usize) {}

    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), Refusal> {
        sleep(self.takes).await;
        let mut asked = self.asked.lock().unwrap();
        asked.written.push(key);
        assert_eq!(value.len(), 100);
        assert!(asked.values.insert(value), "a value was written twice");
        match asked.written.len().checked_rem(self.fails_each) {
            Some(0) => Err(Refusal("it is full".to_owned())),
            _ => Ok(()),
        }
    }

    async fn put_all(&mut self, bundle: Vec<(Bytes, Bytes)>) -> Result<(), Refusal> {
        sleep(self.takes).await;
        let keys: std::collections::BTreeSet<&Bytes> = bundle.iter().map(|(key, _)| key).collect();
        assert_eq!(keys.len(), bundle.len(), "a key twice");
        let mut asked = self.asked.lock().unwrap();
        for (key, value) in bundle {
            asked.written.push(key);
            assert!(asked.values.insert(value), "a value was written twice");
        }
        Ok(())
    }

    async fn get(&mut self, key: Bytes, freshness: Freshness) -> Result<Found, Refusal> {
        sleep(self.takes).await;
        let mut asked = self.asked.lock().unwrap();
        asked.reads += 1;
        asked.stale += u64::from(freshness == Freshness::Stale);
        let revision = asked.revisions.get(&key).copied().unwrap_or(7);
        Ok(Found { value: Bytes::from(vec![0; self.reads]), revision })
    }

    async fn swap(&mut self, key: Bytes, revision: u64, value: Bytes) -> Result<u64, Refusal> {
        let known = self.asked.lock().unwrap().revisions.get(&key).copied().unwrap_or(7);
        assert_eq!(revision, known, "another client has swapped {key:?}");
        self.put(key.clone(), value).await?;
        self.asked.lock().unwrap().revisions.insert(key, revision + 1);
        Ok(revision + 1)
    }

    async fn scan(&mut self, from: Bytes, rows: u64) -> Result<u64, Refusal> {
        sleep(self.takes).await;
        let from: u64 = std::str::from_utf8(&from[6..]).unwrap().parse().unwrap();
        Ok(rows.min(50 - from))
    }
}

/// Servers that take 40 ms of CPU for each 100 ms, and sync three times for each write.
struct Idle {
    begun: Instant,
    asked: Arc<Mutex<Asked>>,
    checked: Cell<bool>,
}

impl Idle {
    fn of(store: &Scripted) -> Idle {
        Idle { begun: Instant::now(), asked: Arc::clone(&store.asked), checked: Cell::new(false) }
    }
}

impl Servers for Idle {
    fn check_alive(&mut self) -> Result<(), Fatal> {
        self.checked.set(true);
        Ok(())
    }

    fn usage(&self) -> Result<Usage, Fatal> {
        Ok(Usage { cpu: self.begun.elapsed() * 2 / 5, resident: 7 })
    }

    async fn syncs(&self) -> Result<f64, Fatal> {
        Ok(1_000.0 + 3.0 * self.asked.lock().unwrap().written.len() as f64)
    }

    fn disk(&self) -> Result<u64, Fatal> {
        Ok(9)
    }
}

fn shape() -> Shape {
    let (warm_up, duration) = (Duration::from_secs(3), Duration::from_secs(2));
    Shape { keys: 50, value_size: 100, warm_up, duration }
}

async fn measure(store: &Scripted, work: Work, clients: u32) -> Result<Figures, Fatal> {
    measure_of(store, work, clients, shape().keys).await
}

async fn measure_of(
    store: &Scripted,
    work: Work,
    clients: u32,
    keys: u64,
) -> Result<Figures, Fatal> {
    let mut servers = Idle::of(store);
    let slice = Slice { work, clients, name: "it".to_owned(), number: 3 };
    let figures = run(store, &mut servers, &Shape { keys, ..shape() }, slice).await;
    assert!(servers.checked.get() || figures.is_err(), "the servers were looked after");
    figures
}

#[tokio::test(start_paused = true)]
async fn the_warm_up_is_in_no_figure_but_that_of_syncs() {
    let store = Scripted::new(Duration::from_millis(10));
    let figures = measure(&store, Work::Put, 4).await.unwrap();
    // Four clients for 2 s at 10 ms each. Operations at the boundary may or may not count.
    assert!((790..=808).contains(&figures.operations), "{figures:?}");
    assert!((figures.seconds - 2.0).abs() < 0.01, "{figures:?}");
    assert!((figures.per_second - 400.0).abs() < 5.0, "{figures:?}");
    assert!((9_900.0..=11_100.0).contains(&figures.p50_us), "{figures:?}");
    // 800 ms of CPU for 800 operations.
    assert!((figures.server_cpu_us - 1_000.0).abs() < 15.0, "{figures:?}");
    // The fake servers sync three times per write, including the warm-up.
    assert_eq!(figures.syncs_per_write, Some(3.0));
    assert_eq!((figures.memory_bytes, figures.disk_bytes, figures.failed), (7, 9, 0));
}

#[tokio::test(start_paused = true)]
async fn a_load_stores_every_key_and_repeats_what_failed() {
    let store = Scripted { fails_each: 5, ..Scripted::new(Duration::from_millis(10)) };
    let figures = measure(&store, Work::Load, 4).await.unwrap();
    assert_eq!(figures.operations, 50);
    let asked = store.asked.lock().unwrap();
    assert_eq!(figures.failed, asked.written.len() as u64 - 50);
    assert!(figures.failed >= 10, "{figures:?}");
    assert_eq!(figures.first_failure.as_deref(), Some("it is full"));
    let keys: std::collections::BTreeSet<&Bytes> = asked.written.iter().collect();
    assert_eq!(keys.len(), 50, "every key");
    // Failed writes cause syncs here, but are not acknowledged.
    assert_eq!(figures.syncs_per_write, Some(3.0 * asked.written.len() as f64 / 50.0));
}

#[tokio::test(start_paused = true)]
async fn what_was_read_must_be_what_was_written() {
    let store = Scripted::new(Duration::from_millis(10));
    let figures = measure(&store, Work::Get, 2).await.unwrap();
    assert_eq!((figures.failed, figures.syncs_per_write), (0, None));
    assert!(store.asked.lock().unwrap().reads >= figures.operations);
    let store = Scripted { reads: 99, ..store };
    let sentence = measure(&store, Work::Get, 2).await.unwrap_err().to_string();
    let expected = "the first: 99 bytes of a value were read, and 100 were written";
    assert!(sentence.starts_with("it: no operation succeeded; "), "{sentence}");
    assert!(sentence.ends_with(expected), "{sentence}");
}

#[tokio::test(start_paused = true)]
async fn an_operation_without_an_answer_ends_the_run() {
    let begun = Instant::now();
    let store = Scripted::new(Duration::from_secs(3_600));
    let sentence = measure(&store, Work::Put, 1).await.unwrap_err().to_string();
    assert_eq!(sentence, "it: an operation had no answer in 10 s after the end");
    assert!(begun.elapsed() < Duration::from_secs(16), "{:?}", begun.elapsed());
    let sentence = measure(&store, Work::Load, 2).await.unwrap_err().to_string();
    assert_eq!(sentence, "it: 0 of 50 keys in 600 s; take fewer (--keys)");
}

#[tokio::test(start_paused = true)]
async fn each_sort_of_work_does_what_its_name_says() {
    let fresh = || Scripted::new(Duration::from_millis(10));
    let counts = |store: &Scripted| {
        let asked = store.asked.lock().unwrap();
        (asked.reads, asked.stale, asked.written.len() as u64)
    };

    let store = fresh();
    assert_eq!(measure(&store, Work::StaleGet, 2).await.unwrap().syncs_per_write, None);
    assert!(matches!(counts(&store), (reads, stale, 0) if reads == stale && stale > 300));

    let store = fresh();
    let figures = measure(&store, Work::Mixed, 8).await.unwrap();
    assert_eq!(figures.syncs_per_write, Some(3.0));
    let (reads, stale, writes) = counts(&store);
    assert!(stale == 0 && (6..14).contains(&(reads / writes)), "{reads} reads, {writes} writes");

    // Each of the seven clients owns seven of the 50 keys.
    let store = fresh();
    let figures = measure(&store, Work::Swap, 7).await.unwrap();
    assert_eq!((figures.failed, figures.syncs_per_write), (0, Some(3.0)));
    assert_eq!(store.asked.lock().unwrap().revisions.len(), 49);

    // Two clients write 200 bundles in two seconds, and every key counts.
    let store = Scripted::new(Duration::from_millis(20));
    let figures = measure_of(&store, Work::Bundle, 2, 500).await.unwrap();
    assert!((figures.per_second - 100.0 * 128.0).abs() < 500.0, "{figures:?}");
    assert_eq!(figures.syncs_per_write, Some(3.0));

    let figures = measure(&fresh(), Work::Scan, 2).await.unwrap();
    assert!(figures.failed == 0 && figures.operations > 300, "{figures:?}");
}
