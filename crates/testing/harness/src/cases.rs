//! The workload and faults that must catch each seeded bug.

use xxhash_rust::xxh3::xxh3_64;

use crate::faults::FaultKind;
use crate::workload::Workload;

/// A seeded bug and the run that catches it.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    /// The name of the bug.
    pub bug: &'static str,
    /// The workload.
    pub workload: Workload,
    /// The faults that trigger the bug.
    pub faults: &'static [FaultKind],
    /// The expected anomalies, of which at least one must be found.
    pub by: &'static [&'static str],
    /// The number of shards. A rare race triggers sooner with all load on one shard.
    pub shards: u32,
    /// The client timeout. It is usually shorter than a fault, so that clients cancel their writes.
    pub timeout_ms: u64,
    /// The number of client processes.
    pub processes: u64,
}

const fn case(
    bug: &'static str,
    workload: Workload,
    faults: &'static [FaultKind],
    by: &'static [&'static str],
) -> Case {
    Case { bug, workload, faults, by, shards: 4, timeout_ms: 700, processes: 24 }
}

impl Case {
    const fn in_one_shard(self) -> Case {
        Case { shards: 1, ..self }
    }

    /// Puts more writes in flight.
    const fn with_many_processes(self) -> Case {
        Case { processes: 96, ..self }
    }

    /// Makes the client timeout outlast a fault.
    const fn with_long_timeout(self) -> Case {
        Case { timeout_ms: 6_000, ..self }
    }
}

/// Returns `count` cases, chosen deterministically by the seed text `by`.
#[must_use]
pub fn drawn(count: usize, by: &str) -> Vec<Case> {
    let mut cases = CASES.to_vec();
    cases.sort_by_cached_key(|case| xxh3_64(format!("{by} {}", case.bug).as_bytes()));
    cases.truncate(count);
    cases
}

/// All seeded bugs.
pub const CASES: [Case; 32] = {
    use FaultKind::{
        KillAhead, KillAll, KillInCheckpoint, KillInSnapshot, KillLeader, KillMajority, KillOne,
        PartitionClients, PartitionFlapping, PartitionOne, Pause, Slow, Transfer,
    };
    use Workload::{Append, Bank, Counter, ListAppend, Receipts, Register, Scan, Session, Set};
    [
        case("commits-alone", Register, &[PartitionOne], &["lost update"]),
        case("votes-for-shorter-log", Register, &[KillAhead], &["lost update", "lost write"]),
        case(
            "votes-twice",
            Register,
            &[KillLeader, KillAll, Pause],
            &["nodes contradict each other"],
        ),
        case(
            "reads-before-own-commit",
            Register,
            &[KillLeader, Transfer],
            &["receipt too fresh", "stale read"],
        )
        .in_one_shard(),
        case(
            "reads-without-round",
            Register,
            &[PartitionOne, Pause],
            &["receipt too fresh", "stale read"],
        ),
        case(
            "keeps-conflicting-entries",
            Register,
            &[PartitionOne],
            &[
                "damaged data",
                "replicas differ",
                "nodes contradict each other",
                "the cluster did not do its part",
            ],
        ),
        case(
            "acknowledges-before-writing",
            Register,
            &[KillAll, KillMajority],
            &["lost update", "not linearizable"],
        ),
        case(
            "forgets-hard-state",
            Register,
            &[KillOne],
            &["nodes contradict each other", "the cluster did not do its part"],
        ),
        case(
            "answers-by-index-alone",
            Register,
            &[PartitionFlapping],
            &["not linearizable", "lost update"],
        )
        .in_one_shard()
        .with_long_timeout()
        .with_many_processes(),
        case(
            "forgets-sessions",
            Counter,
            &[KillInCheckpoint, KillLeader],
            &["damaged data", "replicas differ", "repeated increment"],
        ),
        case(
            "snapshot-lacks-newest-rows",
            Receipts,
            &[KillInSnapshot],
            &["damaged data", "replicas differ", "not a snapshot"],
        ),
        case(
            "replay-begins-too-late",
            Register,
            &[KillInCheckpoint, KillOne],
            &["damaged data", "replicas differ", "lost update"],
        ),
        case(
            "replay-applies-twice",
            Counter,
            &[KillInCheckpoint, KillOne],
            &["damaged data", "replicas differ", "repeated increment"],
        ),
        case("checkpoint-loses-removal", Scan, &[KillInCheckpoint, KillAll], &["damaged data"]),
        case("scan-mixes-moments", Scan, &[Transfer], &["not a snapshot"]),
        case("applies-retry-again", Counter, &[KillLeader, PartitionOne], &["repeated increment"]),
        case("ignores-condition", Register, &[Transfer], &["lost update"]),
        case("applies-batch-in-part", Append, &[Transfer], &["G1a"]),
        case("cancel-bars-nothing", Register, &[PartitionClients, Pause], &["G1a"]),
        case("cancel-overlooks-write", Register, &[PartitionOne, KillLeader], &["G1a"]),
        case(
            "forgets-sessions-early",
            Counter,
            &[KillLeader, PartitionOne],
            &["repeated increment"],
        ),
        case(
            "answers-behind-token",
            Session,
            &[PartitionOne],
            &["read your writes", "monotonic reads"],
        ),
        case("ignores-token", Session, &[Pause, Slow], &["read your writes", "monotonic reads"]),
        case(
            "reads-without-leader",
            Register,
            &[PartitionOne],
            &["receipt too fresh", "stale read"],
        ),
        case(
            "answers-wrong-caller",
            Register,
            &[Transfer, KillLeader],
            &["lost update", "value from nowhere"],
        ),
        case(
            "retries-as-new-write",
            Counter,
            &[KillLeader, Pause],
            &["repeated increment", "lost increment", "not linearizable"],
        ),
        case("says-not-proposed", Register, &[PartitionOne, Pause], &["G1a"]),
        case("scan-skips-shard", Set, &[KillLeader], &["stale element", "lost element"]),
        case(
            "multi-get-out-of-order",
            Register,
            &[KillInCheckpoint, KillAll],
            &["not linearizable", "value from nowhere"],
        ),
        case("read-ignores-intent", ListAppend, &[Slow], &["G-single-realtime", "stale read"]),
        case("ignores-range-intents", Bank, &[Slow], &["wrong total"]),
        case(
            "decides-duplicate",
            Bank,
            &[Slow, KillLeader],
            &["repeated increment", "lost increment", "wrong total"],
        ),
    ]
};
