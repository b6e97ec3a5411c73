//! The rows of the table, and the readings that each one compares.

use super::scenarios::Scenario;

/// The unit of a reading, which determines its format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unit {
    /// A rate.
    PerSecond,
    /// A duration in microseconds.
    Time,
    /// The servers' total CPU time per operation, in microseconds.
    CpuTime,
    /// Memory or disk, in bytes.
    Bytes,
    /// The servers' total log syncs per write.
    Syncs,
    /// A dimensionless factor.
    Factor,
    /// A fraction of one CPU.
    CpuShare,
}

/// The denominator of a row's ratio.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Baseline {
    /// The named reading of the best etcd.
    Etcd(&'static str),
    /// The named reading of the no-op servers.
    Noop(&'static str),
    /// Another reading of the same store.
    Itself(&'static str),
    /// The row has no ratio.
    Nothing,
}

/// One row.
#[derive(Clone, Copy, Debug)]
pub(super) struct RowSpec {
    pub(super) scenario: Scenario,
    pub(super) title: &'static str,
    pub(super) unit: Unit,
    /// The name of Quorate's reading.
    pub(super) ours: &'static str,
    pub(super) baseline: Baseline,
}

/// Creates a row whose baseline is etcd's reading of the same name.
const fn row(scenario: Scenario, title: &'static str, unit: Unit, name: &'static str) -> RowSpec {
    RowSpec { scenario, title, unit, ours: name, baseline: Baseline::Etcd(name) }
}

impl RowSpec {
    const fn baseline(self, baseline: Baseline) -> RowSpec {
        RowSpec { baseline, ..self }
    }
}

use Baseline::{Etcd, Itself, Noop};
use Scenario::{Age, Apart, Cache, Idle, Leader, Shards, Speed};
use Unit::{Bytes, CpuShare, CpuTime, Factor, PerSecond, Syncs, Time};

/// All rows, in display order.
pub(super) const ROWS: &[RowSpec] = &[
    row(Speed, "put, 256 clients", PerSecond, "put 256 rate"),
    row(Speed, "put, 256 clients, p99", Time, "put 256 p99"),
    row(Speed, "put, 256 clients, server CPU", CpuTime, "put 256 cpu"),
    row(Speed, "put, 256 clients, syncs of each", Syncs, "put 256 syncs"),
    row(Speed, "put, 64 clients", PerSecond, "put 64 rate"),
    row(Speed, "put, 64 clients, p99", Time, "put 64 p99"),
    row(Speed, "put, 64 clients, server CPU", CpuTime, "put 64 cpu"),
    row(Speed, "put, 64 clients, syncs of each", Syncs, "put 64 syncs"),
    row(Speed, "put, 1 client, p50", Time, "put 1 p50"),
    row(Speed, "put, native client, 256 in flight", PerSecond, "native put 256 rate")
        .baseline(Etcd("put 256 rate")),
    row(Speed, "… to etcd's transactions of 128", PerSecond, "native put 256 rate")
        .baseline(Etcd("bundle 2 rate")),
    row(Speed, "put, 2 clients with 128 keys at a time", PerSecond, "native bundle 2 rate")
        .baseline(Etcd("bundle 2 rate")),
    row(Speed, "get, 256 clients", PerSecond, "get 256 rate"),
    row(Speed, "get, 256 clients, server CPU", CpuTime, "get 256 cpu"),
    row(Speed, "get, 64 clients", PerSecond, "get 64 rate"),
    row(Speed, "get, 64 clients, server CPU", CpuTime, "get 64 cpu"),
    row(Speed, "… to servers that do nothing", PerSecond, "get 64 rate")
        .baseline(Noop("get 64 rate")),
    row(Speed, "get, native client, 256 in flight", PerSecond, "native get 256 rate")
        .baseline(Etcd("get 256 rate")),
    row(Speed, "stale get, 256 clients", PerSecond, "stale get 256 rate"),
    row(Speed, "stale get, 64 clients", PerSecond, "stale get 64 rate"),
    row(Speed, "… to servers that do nothing", PerSecond, "stale get 64 rate")
        .baseline(Noop("get 64 rate")),
    row(Speed, "9 gets for each put, 64 clients", PerSecond, "mixed 64 rate"),
    row(Speed, "compare-and-set, 64 clients", PerSecond, "swap 64 rate"),
    row(Speed, "scan of 1,000 keys, 8 clients", PerSecond, "scan 8 rate"),
    row(Apart, "1 ms apart: put, 1 client, p50", Time, "apart put 1 p50"),
    row(Apart, "1 ms apart: put, 64 clients", PerSecond, "apart put 64 rate"),
    row(Apart, "1 ms apart: get, 1 client, p50", Time, "apart get 1 p50"),
    row(Apart, "1 ms apart: get, 64 clients", PerSecond, "apart get 64 rate"),
    row(Cache, "get of keys 10 times the cache", PerSecond, "uncached").baseline(Itself("cached")),
    row(Age, "put in the last of ten minutes", PerSecond, "last minute")
        .baseline(Itself("first minute")),
    row(Age, "disk after 2 million puts", Bytes, "overwritten disk"),
    row(Age, "… to the bytes that live", Factor, "overwritten times"),
    row(Leader, "without writes, leader killed", Time, "silence"),
    row(Shards, "put, 256 clients, 1 shard", PerSecond, "shards 1").baseline(Itself("shards 8")),
    row(Shards, "put, 256 clients, 64 shards", PerSecond, "shards 64").baseline(Itself("shards 8")),
    row(Shards, "put, 256 clients, 256 shards", PerSecond, "shards 256")
        .baseline(Itself("shards 8")),
    row(Idle, "idle, CPU of a node", CpuShare, "idle"),
    row(Idle, "idle, 256 shards, CPU of a node", CpuShare, "idle 256").baseline(Baseline::Nothing),
];
