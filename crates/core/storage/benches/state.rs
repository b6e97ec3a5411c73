//! Benchmarks single-threaded reads, applies and checkpoints, by where the old row is stored.
//!
//! `cargo bench -p quorate-storage --bench state`
//!
//! Each row is one put of a 256-byte value that never repeats, or one get. Processor time is that
//! of the whole process, so a checkpoint's includes the database's own threads.
//!
//! The last two rows overwrite 4 KiB values with a change history, including its trimming and all
//! checkpoints. They compare values in their records with values in rows of their own.

#![allow(clippy::unwrap_used, reason = "a bench that cannot write has nothing to say")]

use std::hint::black_box;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_raft::{GroupId, Index, LogId, Membership, NodeId, Replica, ReplicaId, Term};
use quorate_storage::{
    Database, DatabaseOptions, DeltaBudget, OWNER_FORMAT, RowKey, RowKind, ShardInit, ShardSpan,
    ShardStore, row_hash,
};
use rustix::time::{ClockId, clock_gettime};

const VALUE_BYTES: usize = 256;
const LARGE_BYTES: usize = 4 << 10;
/// The bytes of a record that owns a value row: format, length, index and hash.
const REFERENCE_BYTES: usize = 1 + 4 + 8 + 16;

fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Returns the bytes that the process has passed to write calls, if the system reports that.
fn written_bytes() -> Option<u64> {
    let io = std::fs::read_to_string("/proc/self/io").ok()?;
    io.lines().find_map(|line| line.strip_prefix("wchar: "))?.parse().ok()
}

/// Runs `work` over `count` items and prints the time per item.
fn measure(what: &str, count: u64, work: impl FnOnce()) {
    let (wall, cpu) = (Instant::now(), cpu_time());
    work();
    let (wall, cpu) = (wall.elapsed(), cpu_time() - cpu);
    let each = |time: Duration| time.as_nanos() as f64 / 1000.0 / count as f64;
    println!("{what:<44} {count:>9} {:>12.3} {:>12.3}", each(wall), each(cpu));
}

/// Keys in a scattered order.
fn key(n: u64) -> RowKey {
    RowKey::new(
        RowKind::User,
        0,
        format!("key-{:016x}", n.wrapping_mul(0x9e37_79b9_7f4a_7c15)).as_bytes(),
    )
}

struct Bench {
    store: ShardStore,
    index: u64,
    value: [u8; VALUE_BYTES],
}

impl Bench {
    fn put(&mut self, key: &RowKey) {
        self.index += 1;
        self.value[..8].copy_from_slice(&self.index.to_le_bytes());
        let at = LogId::new(Term(1), Index(self.index));
        let mut transaction = self.store.begin(at, self.index);
        black_box(transaction.get(key).unwrap());
        transaction.put(key, &self.value[..]).unwrap();
        transaction.commit();
    }

    fn checkpoint(&mut self) {
        let job = self.store.freeze().unwrap();
        let finished = job.run().unwrap();
        self.store.finish(finished);
    }
}

fn create(dir: &Path, budget: &Arc<DeltaBudget>) -> (Database, ShardStore) {
    let database = Database::open(dir, DatabaseOptions::default()).unwrap();
    let init = ShardInit {
        group: GroupId(1),
        replica: ReplicaId(1),
        membership: Membership::of_voters([Replica::new(ReplicaId(1), NodeId(1))]),
        span: ShardSpan::ALL,
        shard_epoch: 1,
    };
    let store = ShardStore::create(&database, init, Arc::clone(budget)).unwrap();
    (database, store)
}

/// Applies the rows that the state machine writes for put number `index`, with a history of one
/// change for each of `keys` keys.
fn put_with_history(store: &mut ShardStore, index: u64, keys: u64, is_apart: bool) {
    // Random, so that values do not become garbage in the order of their creation.
    let user = |index: u64| key(if index <= keys { index % keys } else { scramble(index) % keys });
    let row = |kind, number: &[u8], of| RowKey::new(kind, 0, &[number, user(of).key()].concat());
    let mut entry = store.begin(LogId::new(Term(1), Index(index)), index);
    let (number, mut record) = (index.to_be_bytes(), vec![index as u8 % OWNER_FORMAT; LARGE_BYTES]);
    if is_apart {
        let key = row(RowKind::Value, &number, index);
        entry.insert_new(&key, &record).unwrap();
        let (length, hash) = ((LARGE_BYTES as u32).to_le_bytes(), row_hash(&key, &record));
        record = [&[OWNER_FORMAT][..], &length, &number, &hash.to_le_bytes()].concat();
    }
    let previous = entry.get(&user(index)).unwrap().unwrap_or_else(|| vec![0].into());
    let change = [&previous[..], &record].concat();
    entry.insert_new(&row(RowKind::Change, &number, index), &change).unwrap();
    entry.put(&user(index), record).unwrap();
    if index > keys {
        let trimmed = index - keys;
        let key = row(RowKind::Change, &trimmed.to_be_bytes(), trimmed);
        let change = entry.get(&key).unwrap().unwrap();
        if change[0] == OWNER_FORMAT {
            let (number, hash) = change[5..REFERENCE_BYTES].split_at(8);
            let hash = u128::from_le_bytes(hash.try_into().unwrap());
            entry.delete_value(&row(RowKind::Value, number, trimmed), LARGE_BYTES, hash);
        }
        entry.delete_known(&key, change);
    }
    entry.commit();
}

fn scramble(n: u64) -> u64 {
    xxhash_rust::xxh3::xxh3_64(&n.to_le_bytes())
}

/// Measures overwrites once the history has reached its full length.
fn overwrite_with_history(what: &str, keys: u64, is_apart: bool) {
    let (dir, budget) = (tempfile::tempdir().unwrap(), Arc::new(DeltaBudget::default()));
    let (_database, mut store) = create(dir.path(), &budget);
    let mut put = |count: u64| {
        for left in (0..count).rev() {
            let index = store.applied().index.0 + 1;
            put_with_history(&mut store, index, keys, is_apart);
            // A node starts a checkpoint at half of the budget.
            let is_due = left == 0 || budget.used() > budget.limit() / 2;
            while is_due && let Some(job) = store.freeze() {
                store.finish(job.run().unwrap());
            }
        }
    };
    put(2 * keys);
    let (before, count) = (written_bytes(), 2 * keys);
    measure(what, count, || put(count));
    if let Some((before, after)) = before.zip(written_bytes()) {
        let ratio = (after - before) as f64 / (count * LARGE_BYTES as u64) as f64;
        println!("  {ratio:.2} bytes written for each byte put, without the log");
    }
}

fn main() {
    if std::env::args().any(|arg| arg == "--list") {
        return;
    }
    let count: u64 = if std::env::args().any(|arg| arg == "--test") { 500 } else { 50_000 };
    let dir = tempfile::tempdir().unwrap();
    let budget = Arc::new(DeltaBudget::default());
    let (database, store) = create(dir.path(), &budget);
    let mut bench = Bench { store, index: 0, value: [7; VALUE_BYTES] };
    let keys: Vec<RowKey> = (0..count).map(key).collect();
    println!("{:<44} {:>9} {:>12} {:>12}", "", "times", "wall us", "cpu us");
    measure("put, no old row", count, || keys.iter().for_each(|key| bench.put(key)));
    measure("put, old row in the delta", count, || keys.iter().for_each(|key| bench.put(key)));
    let reader = bench.store.reader();
    measure("get from the delta", count, || {
        keys.iter().for_each(|key| drop(black_box(reader.try_get(key))));
    });
    measure("checkpoint, rows are new", count, || bench.checkpoint());
    measure("get from the cache", count, || {
        keys.iter().for_each(|key| drop(black_box(reader.try_get(key))));
    });
    measure("put, old row in the cache", count, || keys.iter().for_each(|key| bench.put(key)));
    measure("checkpoint, rows are there", count, || bench.checkpoint());
    measure("cleaning", count, || bench.store.gc_job().unwrap().run().unwrap());
    // Another store over the same files has nothing cached.
    drop((reader, bench));
    let budget = Arc::new(DeltaBudget::default());
    let mut shards = ShardStore::open_all(&database, &budget).unwrap();
    let store = shards.remove(&GroupId(1)).unwrap().unwrap();
    let mut bench = Bench { index: store.applied().index.0, store, value: [7; VALUE_BYTES] };
    let (first, second) = keys.split_at(keys.len() / 2);
    let reader = bench.store.reader();
    measure("get from the tree", first.len() as u64, || {
        first.iter().for_each(|key| drop(black_box(reader.get(key).unwrap())));
    });
    measure("put, old row in the tree", second.len() as u64, || {
        second.iter().for_each(|key| bench.put(key));
    });
    println!("delta {} KiB, cache {} KiB", budget.used() >> 10, budget.cache_used() >> 10);
    overwrite_with_history("4 KiB with history, values in their records", count / 2, false);
    overwrite_with_history("4 KiB with history, value rows", count / 2, true);
}
