//! The rows of the table, and the readings that each one compares.

use super::chapters::Chapter;

/// The unit of a reading, which determines its format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unit {
    /// A rate.
    PerSecond,
    /// A duration in microseconds.
    Time,
    /// The servers' total CPU time per operation, in microseconds.
    Processor,
    /// Memory or disk, in bytes.
    Bytes,
    /// The servers' total log syncs per write.
    Syncs,
    /// A dimensionless factor.
    Times,
    /// A fraction of one CPU.
    Share,
}

/// The denominator of a row's ratio.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Against {
    /// The named reading of the best etcd.
    Etcd(&'static str),
    /// The named reading of the no-op servers.
    Noop(&'static str),
    /// Another reading of the same store.
    Itself(&'static str),
    /// The row has no ratio.
    Nothing,
}

/// What is wanted.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Wanted {
    /// At least this many times the other reading.
    AtLeast(f64),
    /// At most this many times the other reading.
    AtMost(f64),
    /// At most this, whatever others have; in the unit of the reading.
    Within(f64),
    /// The figure is there to be known.
    Nothing,
}

/// One row.
#[derive(Clone, Copy, Debug)]
pub(super) struct Row {
    pub(super) chapter: Chapter,
    pub(super) title: &'static str,
    pub(super) unit: Unit,
    /// The name of Quorate's reading.
    pub(super) ours: &'static str,
    pub(super) against: Against,
    pub(super) wanted: Wanted,
}

/// Creates a row whose baseline is etcd's reading of the same name.
const fn row(
    chapter: Chapter,
    title: &'static str,
    unit: Unit,
    name: &'static str,
    wanted: Wanted,
) -> Row {
    Row { chapter, title, unit, ours: name, against: Against::Etcd(name), wanted }
}

impl Row {
    const fn against(self, against: Against) -> Row {
        Row { against, ..self }
    }
}

use Against::{Etcd, Itself, Noop};
use Chapter::{Age, Apart, Cache, Idle, Large, Leader, Shards, Size, Speed};
use Unit::{Bytes, PerSecond, Processor, Share, Syncs, Time, Times};
use Wanted::{AtLeast, AtMost, Within};

/// All rows, in display order.
pub(super) const ROWS: &[Row] = &[
    row(Speed, "put, 256 clients", PerSecond, "put 256 rate", AtLeast(2.0)),
    row(Speed, "put, 256 clients, p99", Time, "put 256 p99", AtMost(1.0)),
    row(Speed, "put, 256 clients, server CPU", Processor, "put 256 cpu", Within(60.0)),
    row(Speed, "put, 256 clients, syncs of each", Syncs, "put 256 syncs", Wanted::Nothing),
    row(Speed, "put, 64 clients", PerSecond, "put 64 rate", AtLeast(2.0)),
    row(Speed, "put, 64 clients, p99", Time, "put 64 p99", AtMost(1.0)),
    row(Speed, "put, 64 clients, server CPU", Processor, "put 64 cpu", Within(90.0)),
    row(Speed, "put, 64 clients, syncs of each", Syncs, "put 64 syncs", Wanted::Nothing),
    row(Speed, "put, 1 client, p50", Time, "put 1 p50", AtMost(0.6)),
    row(Speed, "put, native client, 256 in flight", PerSecond, "native put 256 rate", AtLeast(4.0))
        .against(Etcd("put 256 rate")),
    row(Speed, "… to etcd's transactions of 128", PerSecond, "native put 256 rate", AtLeast(1.0))
        .against(Etcd("bundle 2 rate")),
    row(Speed, "get, 256 clients", PerSecond, "get 256 rate", AtLeast(1.3)),
    row(Speed, "get, 256 clients, server CPU", Processor, "get 256 cpu", Within(32.0)),
    row(Speed, "get, 64 clients", PerSecond, "get 64 rate", AtLeast(1.3)),
    row(Speed, "get, 64 clients, server CPU", Processor, "get 64 cpu", Within(45.0)),
    row(Speed, "… to servers that do nothing", PerSecond, "get 64 rate", Wanted::Nothing)
        .against(Noop("get 64 rate")),
    row(Speed, "get, native client, 256 in flight", PerSecond, "native get 256 rate", AtLeast(8.0))
        .against(Etcd("get 256 rate")),
    row(Speed, "stale get, 256 clients", PerSecond, "stale get 256 rate", AtLeast(1.4)),
    row(Speed, "stale get, 64 clients", PerSecond, "stale get 64 rate", AtLeast(1.4)),
    row(Speed, "… to servers that do nothing", PerSecond, "stale get 64 rate", Wanted::Nothing)
        .against(Noop("get 64 rate")),
    row(Speed, "9 gets for each put, 64 clients", PerSecond, "mixed 64 rate", AtLeast(1.0)),
    row(Speed, "compare-and-set, 64 clients", PerSecond, "swap 64 rate", AtLeast(1.0)),
    row(Speed, "scan of 1,000 keys, 8 clients", PerSecond, "scan 8 rate", AtLeast(1.0)),
    row(Large, "put of 64 KiB, 64 clients", PerSecond, "large put 64 rate", AtLeast(1.0)),
    row(Large, "get of 64 KiB, 64 clients", PerSecond, "large get 64 rate", AtLeast(1.0)),
    row(Apart, "1 ms apart: put, 1 client, p50", Time, "apart put 1 p50", Wanted::Nothing),
    row(Apart, "1 ms apart: put, 64 clients", PerSecond, "apart put 64 rate", Wanted::Nothing),
    row(Apart, "1 ms apart: get, 1 client, p50", Time, "apart get 1 p50", Wanted::Nothing),
    row(Apart, "1 ms apart: get, 64 clients", PerSecond, "apart get 64 rate", Wanted::Nothing),
    row(Cache, "get of keys 10 times the cache", PerSecond, "uncached", Wanted::Nothing)
        .against(Itself("cached")),
    row(Age, "put in the last of ten minutes", PerSecond, "last minute", AtLeast(0.9))
        .against(Itself("first minute")),
    row(Age, "disk after 2 million puts", Bytes, "overwritten disk", AtMost(1.0)),
    row(Age, "… to the bytes that live", Times, "overwritten times", Within(6.0)),
    row(Size, "put of 1 million new keys, 64 clients", PerSecond, "many rate", Wanted::Nothing),
    row(Size, "memory after 1 million keys", Bytes, "many memory", AtMost(1.0)),
    row(Size, "get of 1 million keys, p99", Time, "many p99", Wanted::Nothing),
    row(Size, "start after kill -9", Time, "many open", AtMost(1.0)),
    row(Leader, "without writes, leader killed", Time, "silence", AtMost(0.7)),
    row(Shards, "put, 256 clients, 1 shard", PerSecond, "shards 1", AtLeast(0.9))
        .against(Itself("shards 8")),
    row(Shards, "put, 256 clients, 64 shards", PerSecond, "shards 64", AtLeast(0.9))
        .against(Itself("shards 8")),
    row(Shards, "put, 256 clients, 256 shards", PerSecond, "shards 256", AtLeast(0.9))
        .against(Itself("shards 8")),
    row(Idle, "idle, CPU of a node", Share, "idle", Wanted::Nothing),
    row(Idle, "idle, 256 shards, CPU of a node", Share, "idle 256", Within(0.03))
        .against(Against::Nothing),
];
