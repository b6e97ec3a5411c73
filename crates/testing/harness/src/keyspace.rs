//! The named keyspace that a run can use instead of the default one.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use quorate_checker::coordination::Subject;
use quorate_checker::crdt::CrdtKind;
use quorate_proto::v1::{
    CrdtType, CreateKeyspaceRequest, Feature, KeyspaceSettings, LabelMatch, ListPartition,
    Partitioner, Placement, ReaderPlacement,
};

use crate::workload::{Generator, LIST_VALUES, Workload};

/// The name of the keyspace.
pub(crate) const NAME: &str = "harness";

/// The loss window. It is far shorter than the time that an isolated leader takes to step down, so
/// a leader that ignored it would be caught.
pub(crate) const ASYNC_LAG: Duration = Duration::from_millis(200);

/// How long changes are kept: longer than most faults, but so short that a run sees them trimmed.
const RETENTION: Duration = Duration::from_secs(20);

/// The label of the nodes that hold voters.
pub(crate) const VOTER: (&str, &str) = ("role", "voter");

/// The label of the nodes that hold read replicas.
pub(crate) const READER: (&str, &str) = ("role", "reader");

/// The number of requests from whose keys the boundaries of a range keyspace are chosen.
const SAMPLE: usize = 1_000;

/// The shape of a run's keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keyspace {
    /// How keys are assigned to shards.
    pub partitioner: Partitioner,
    /// The number of extra nodes, each of which holds a read replica of every shard.
    pub readers: u32,
    /// Whether the workload uses it through the etcd API.
    pub etcd: bool,
}

impl Keyspace {
    /// A keyspace for the etcd API.
    pub const ETCD: Keyspace = Keyspace { partitioner: Partitioner::Range, readers: 0, etcd: true };

    /// Creates a keyspace without read replicas.
    #[must_use]
    pub fn new(partitioner: Partitioner) -> Keyspace {
        Keyspace { partitioner, readers: 0, etcd: false }
    }

    /// Returns the prefix of the workload's keys.
    pub(crate) fn prefix(self) -> &'static str {
        // A `/` would end the listed value.
        if self.partitioner == Partitioner::RoundRobin { "" } else { "w-" }
    }

    /// Returns the request that creates the keyspace with about `shards` shards.
    pub(crate) fn definition(self, workload: Workload, shards: u32) -> CreateKeyspaceRequest {
        let records = matches!(workload.subject(), Some(Subject::Watch | Subject::Snapshot));
        let mut request = CreateKeyspaceRequest {
            name: NAME.to_owned(),
            partitioner: self.partitioner.into(),
            settings: Some(KeyspaceSettings {
                placement: self.placement(),
                async_lag: ASYNC_LAG.try_into().ok(),
                retention: RETENTION.try_into().ok().filter(|_| records),
                ..KeyspaceSettings::default()
            }),
            ..CreateKeyspaceRequest::default()
        };
        if let Some(kind) = workload.crdt() {
            request.set_crdt_type(match kind {
                CrdtKind::Counter => CrdtType::Counter,
                CrdtKind::Bounded => CrdtType::Bounded,
                CrdtKind::Set => CrdtType::Set,
                CrdtKind::Register => CrdtType::Register,
                CrdtKind::Lww => CrdtType::Lww,
            });
            request.required_features.push(Feature::Crdt as u32);
            request.settings =
                Some(KeyspaceSettings { serve_unconfirmed: Some(true), ..Default::default() });
        }
        match self.partitioner {
            _ if self.etcd => (request.etcd, request.partitioner) = (true, 0),
            Partitioner::Unspecified | Partitioner::Hash => request.shards = shards,
            Partitioner::Range => request.split_at = self.boundaries(workload, shards as usize),
            Partitioner::RoundRobin => request.lanes = shards,
            Partitioner::List => {
                let partition = |number| ListPartition {
                    name: format!("p{number}"),
                    values: vec![format!("{}{number}", self.prefix())],
                    placement: None,
                };
                request.partitions = (0..LIST_VALUES).map(partition).collect();
                request.shards = shards.div_ceil(LIST_VALUES as u32);
            }
        }
        request
    }

    fn placement(self) -> Option<Placement> {
        let only = |(key, value): (&str, &str)| {
            vec![LabelMatch { key: key.to_owned(), values: vec![value.to_owned()] }]
        };
        (self.readers > 0).then(|| Placement {
            required: only(VOTER),
            readers: vec![ReaderPlacement { labels: only(READER), count: self.readers }],
            ..Placement::default()
        })
    }

    /// Returns boundaries that spread the workload's first keys over up to `shards` shards.
    fn boundaries(self, workload: Workload, shards: usize) -> Vec<Bytes> {
        let mut generator = Generator::new(workload, self.prefix(), 0, 0);
        let steps = (0..SAMPLE).flat_map(|_| generator.next(false).steps);
        let points = split_points(steps.map(|step| step.key.into()));
        let mut chosen: Vec<_> =
            (1..shards).map(|shard| points[shard * points.len() / shards].clone()).collect();
        chosen.dedup();
        chosen
    }
}

/// Returns the sorted boundaries that have some of these keys on each side. A boundary ends at its
/// first `}`, so that the keys of a transaction stay together.
pub(crate) fn split_points(keys: impl IntoIterator<Item = Bytes>) -> Vec<Bytes> {
    let boundary = |key: Bytes| match key.iter().position(|byte| *byte == b'}') {
        Some(brace) => key.slice(..=brace),
        None => key,
    };
    keys.into_iter().map(boundary).collect::<BTreeSet<_>>().into_iter().skip(1).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boundaries_divide_the_workload_but_no_transaction() {
        let of = |workload| Keyspace::new(Partitioner::Range).definition(workload, 3).split_at;
        assert_eq!(of(Workload::Register), ["w-k08", "w-k16"]);
        assert_eq!(of(Workload::Transactions), ["w-{g2}", "w-{g4}"]);
    }
}
