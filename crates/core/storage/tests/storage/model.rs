//! A reference model of a shard, which keeps every past state as an ordered map.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_raft::{GroupId, Index, LogId, Membership, NodeId, Replica, ReplicaId, Term};
use quorate_storage::{
    Database, DatabaseOptions, DeltaBudget, HEAD_BYTES, RowKey, RowKind, ScanPin, ScanRange,
    ShardInit, ShardSpan, ShardStore, StorageError, TABLES_LEVEL, row_hash,
};
use xxhash_rust::xxh3::xxh3_128;

pub const GROUP: GroupId = GroupId(7);

/// One state: rows by their key.
pub type State = BTreeMap<RowKey, Bytes>;

/// The effect of an entry on one row.
#[derive(Clone, Debug)]
pub enum Write {
    Put(RowKey, Bytes),
    Delete(RowKey),
    /// Puts the second record if the row's record is the first.
    CompareAndSet(RowKey, Option<Bytes>, Bytes),
}

impl Write {
    fn key(&self) -> &RowKey {
        match self {
            Write::Put(key, _) | Write::Delete(key) | Write::CompareAndSet(key, ..) => key,
        }
    }
}

/// All states of a shard, by applied index, and the entries that led from one to the next.
#[derive(Clone, Debug)]
pub struct Model {
    pub states: Vec<State>,
    pub entries: Vec<Vec<Write>>,
}

impl Default for Model {
    fn default() -> Model {
        Model { states: vec![State::new()], entries: Vec::new() }
    }
}

impl Model {
    pub fn applied(&self) -> u64 {
        self.entries.len() as u64
    }

    pub fn at(&self, index: u64) -> &State {
        &self.states[index as usize]
    }

    pub fn newest(&self) -> &State {
        self.at(self.applied())
    }

    /// Applies an entry; returns for each write whether it took effect.
    pub fn apply(&mut self, writes: Vec<Write>) -> Vec<bool> {
        let mut state = self.newest().clone();
        let outcomes = writes.iter().map(|write| apply_to_map(&mut state, write)).collect();
        self.states.push(state);
        self.entries.push(writes);
        outcomes
    }
}

fn apply_to_map(state: &mut State, write: &Write) -> bool {
    match write {
        Write::Put(key, record) => {
            state.insert(key.clone(), record.clone());
            true
        }
        Write::Delete(key) => state.remove(key).is_some(),
        Write::CompareAndSet(key, expected, record) => {
            let holds = state.get(key) == expected.as_ref();
            if holds {
                state.insert(key.clone(), record.clone());
            }
            holds
        }
    }
}

/// Applies an entry to the store; returns for each write whether it took effect. A row that does
/// not exist yet is inserted with `insert_new`, and a value row is deleted by its hash.
pub fn apply_to_store(store: &mut ShardStore, index: u64, writes: &[Write]) -> Vec<bool> {
    let reader = store.reader();
    let is_first = |at: usize, key: &RowKey| writes[..at].iter().all(|write| write.key() != key);
    let is_new = |at: usize, key: &RowKey| is_first(at, key) && reader.get(key).unwrap().is_none();
    let mut transaction = store.begin(log_id(index), stamp(index));
    let mut outcomes = Vec::new();
    for (at, write) in writes.iter().enumerate() {
        // The digest and the counts then depend on the row's summary, if it has one.
        if index.is_multiple_of(2)
            && is_first(at, write.key())
            && write.key().kind() == RowKind::User
        {
            let head = |row: Bytes| row.slice(..row.len().min(HEAD_BYTES));
            let found = transaction.get_head(write.key()).unwrap();
            assert_eq!(found.map(head), reader.get(write.key()).unwrap().map(head));
        }
        let took_effect = match write {
            Write::Put(key, record) if is_new(at, key) => {
                transaction.insert_new(key, record).unwrap();
                true
            }
            Write::Put(key, record) => {
                transaction.put(key, &record[..]).unwrap();
                true
            }
            Write::Delete(key) if key.kind() == RowKind::Value => {
                let row = if is_first(at, key) { reader.get(key) } else { transaction.get(key) };
                let delete = |row: Bytes| {
                    transaction.delete_value(key, row.len(), row_hash(key, &row));
                };
                row.unwrap().map(delete).is_some()
            }
            Write::Delete(key) => {
                let there = transaction.get(key).unwrap().is_some();
                transaction.delete(key).unwrap();
                there
            }
            Write::CompareAndSet(key, expected, record) => {
                let holds = transaction.get(key).unwrap() == *expected;
                if holds {
                    transaction.put(key, &record[..]).unwrap();
                }
                holds
            }
        };
        outcomes.push(took_effect);
    }
    transaction.commit();
    outcomes
}

/// Applies the model's entries that the store has not applied, and compares their outcomes.
pub fn replay(store: &mut ShardStore, model: &Model, through: u64) {
    let mut twin = Model::default();
    for (at, writes) in model.entries[..through as usize].iter().enumerate() {
        let index = at as u64 + 1;
        let expected = twin.apply(writes.clone());
        if index > store.applied().index.0 {
            let outcomes = apply_to_store(store, index, writes);
            assert_eq!(outcomes, expected, "outcomes of entry {index}");
        }
    }
}

pub fn log_id(index: u64) -> LogId {
    LogId::new(Term(1 + index / 10), Index(index))
}

pub fn stamp(index: u64) -> u64 {
    if index == 0 { 0 } else { index * 1000 + 7 }
}

/// The documented digest, implemented independently.
pub fn digest(state: &State) -> u128 {
    state.iter().fold(0u128, |sum, (key, record)| {
        let mut framed = (key.as_bytes().len() as u32).to_le_bytes().to_vec();
        framed.extend_from_slice(key.as_bytes());
        framed.extend_from_slice(record);
        sum.wrapping_add(xxh3_128(&framed))
    })
}

pub fn user(key: impl AsRef<[u8]>) -> RowKey {
    RowKey::new(RowKind::User, 0, key.as_ref())
}

/// The key of the value row that entry `index` writes for a user key.
pub fn value_row(index: u64, key: impl AsRef<[u8]>) -> RowKey {
    RowKey::new(RowKind::Value, 0, &[&index.to_be_bytes(), key.as_ref()].concat())
}

/// The start of a record that owns a value row of this length.
pub fn owner(value_bytes: u32) -> Vec<u8> {
    [&[0x80][..], &value_bytes.to_le_bytes()].concat()
}

/// The documented size of the rows of some kinds, in which a value counts towards its owner.
fn bytes_of(state: &State, is_counted: impl Fn(RowKind) -> bool) -> u64 {
    let size = |(key, record): (&RowKey, &Bytes)| {
        let may_own = [RowKind::User, RowKind::Change].contains(&key.kind());
        let length = record.strip_prefix(&[0x80]).and_then(<[u8]>::first_chunk).filter(|_| may_own);
        (key.key().len() + record.len()) as u64
            + length.map_or(0, |length| u64::from(u32::from_le_bytes(*length)))
    };
    state.iter().filter(|(key, _)| is_counted(key.kind())).map(size).sum()
}

/// Opens a database. A database that this process has just dropped may hold the directory's lock
/// until its last thread has ended, so this waits for it.
pub fn open_database(dir: &Path) -> Database {
    open_with_partitions(dir, DatabaseOptions::default().partition_bytes)
}

/// Like [`open_database`]. Small partitions make a few rows fill many tables.
pub fn open_with_partitions(dir: &Path, partition_bytes: u64) -> Database {
    open_with(dir, &DatabaseOptions { partition_bytes, ..DatabaseOptions::default() })
}

/// Like [`open_with_partitions`], in a cluster that is too old for tables.
pub fn open_with_versions(dir: &Path, partition_bytes: u64) -> Database {
    let cluster_version = TABLES_LEVEL - 1;
    open_with(dir, &DatabaseOptions { partition_bytes, cluster_version, ..Default::default() })
}

/// Like [`open_database`], in a cluster that is too old for tables.
pub fn open_old_database(dir: &Path) -> Database {
    open_with_versions(dir, DatabaseOptions::default().partition_bytes)
}

/// Like [`open_database`], with other options.
pub fn open_with(dir: &Path, options: &DatabaseOptions) -> Database {
    let options = DatabaseOptions { cache_bytes: 8 << 20, ..options.clone() };
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        match Database::open(dir, options.clone()) {
            Err(StorageError::InUse { .. }) if Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(1));
            }
            opened => return opened.unwrap(),
        }
    }
}

pub fn membership() -> Membership {
    Membership::of_voters((1..=3).map(|n| Replica::new(ReplicaId(n), NodeId(n))))
}

pub fn create(database: &Database, replica: u64, budget: &Arc<DeltaBudget>) -> ShardStore {
    let init = ShardInit {
        group: GROUP,
        replica: ReplicaId(replica),
        membership: membership(),
        span: ShardSpan::from_hashes(16, 255),
        shard_epoch: 3,
    };
    ShardStore::create(database, init, Arc::clone(budget)).unwrap()
}

/// Opens the only shard.
pub fn open(database: &Database, budget: &Arc<DeltaBudget>) -> ShardStore {
    let mut shards = ShardStore::open_all(database, budget).unwrap();
    assert_eq!(shards.keys().collect::<Vec<_>>(), [&GROUP]);
    shards.remove(&GROUP).unwrap().unwrap()
}

/// Checkpoints all applied entries, and returns the last one if there was any to write.
pub fn checkpoint(store: &mut ShardStore) -> Option<LogId> {
    std::iter::from_fn(|| checkpoint_layer(store)).last()
}

/// Checkpoints only the oldest layer.
pub fn checkpoint_layer(store: &mut ShardStore) -> Option<LogId> {
    let finished = store.freeze()?.run().unwrap();
    Some(store.finish(finished))
}

/// Writes a checkpoint that merges or converts, and returns whether the shard needed one.
pub fn compact(store: &mut ShardStore) -> bool {
    let Some(job) = store.freeze_to_compact() else { return false };
    store.finish(job.run().unwrap());
    true
}

pub fn collect_garbage(store: &ShardStore) {
    store.gc_job().into_iter().for_each(|job| job.run().unwrap());
}

/// All rows of every kind and keyspace used here, read through a pin.
pub fn rows_of(pin: &ScanPin, reverse: bool) -> Vec<(RowKey, Bytes)> {
    let mut rows = Vec::new();
    for &kind in RowKind::ALL {
        for keyspace in [0, 1, u32::MAX] {
            let range = ScanRange { kind, keyspace, start: Bytes::new(), end: None };
            let scan = pin.scan(&range, reverse);
            let mut found: Vec<_> = scan.map(|row| row.unwrap()).collect();
            if reverse {
                found.reverse();
            }
            rows.extend(found);
        }
    }
    rows
}

/// Compares everything readable in a store with a state of the model.
pub fn assert_state(store: &ShardStore, index: u64, state: &State) {
    assert_eq!(store.applied().index.0, index);
    assert_eq!((store.applied(), store.log_time()), (applied_id(index), stamp(index)));
    assert_eq!(store.digest(), digest(state), "digest at {index}");
    let counts = store.applied_state().counts;
    assert_eq!(counts.rows, state.len() as u64);
    let rows = |kind| state.keys().filter(|key| key.kind() == kind).count() as u64;
    assert_eq!((counts.keys, counts.values), (rows(RowKind::User), rows(RowKind::Value)));
    assert_eq!(counts.bytes, bytes_of(state, |kind| kind == RowKind::User));
    let is_other = |kind| kind > RowKind::Meta && kind != RowKind::Value;
    assert_eq!(counts.other_bytes, bytes_of(state, is_other));
    let past = [RowKind::Change, RowKind::Deletion, RowKind::Recording];
    assert_eq!(counts.history_bytes, bytes_of(state, |kind| past.contains(&kind)));
    let pin = store.reader().pin().unwrap();
    assert_eq!(pin.index().0, index);
    let expected: Vec<_> = state.iter().map(|(k, v)| (k.clone(), v.clone())).collect();
    assert_eq!(rows_of(&pin, false), expected);
    assert_eq!(rows_of(&pin, true), expected);
}

/// Index 0 is the state before any entry, in no term.
pub fn applied_id(index: u64) -> LogId {
    if index == 0 { LogId::ZERO } else { log_id(index) }
}

/// Every version in a shard's tree: its row and its checkpoint number.
pub fn versions_in(database: &Database, generation: u64) -> Vec<(RowKey, u64)> {
    versions_in_tree(database, &format!("s{}/{generation}", GROUP.0))
}

pub fn versions_in_tree(database: &Database, name: &str) -> Vec<(RowKey, u64)> {
    let tree = database.tree(name.as_bytes()).unwrap();
    let mut versions = Vec::new();
    for entry in tree.range(..[0xff]) {
        let (key, _) = entry.unwrap();
        let key = quorate_storage::keys::VersionKey::decode(&key).unwrap();
        if key.piece == 0 {
            versions.push((key.row, key.number));
        }
    }
    versions
}
