//! The kinds of fault, and where each can be injected.

use std::fmt;

use quorate_checker::coordination::Subject;
use rand::Rng;
use rand::seq::IndexedRandom;

use crate::cluster::Network;
use crate::workload::Workload;

macro_rules! kinds {
    ($($(#[doc = $about:literal])+ $variant:ident $name:literal,)+) => {
        /// A kind of fault.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum FaultKind {
            $($(#[doc = $about])+ $variant,)+
        }

        impl FaultKind {
            /// All fault kinds.
            pub const ALL: &[FaultKind] = &[$(FaultKind::$variant,)+];

            /// Returns the command-line name.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(FaultKind::$variant => $name,)+
                }
            }

            /// Returns the description for the help text.
            #[must_use]
            pub fn about(self) -> &'static str {
                match self {
                    $(FaultKind::$variant => concat!($($about,)+).trim_ascii(),)+
                }
            }
        }
    };
}

kinds! {
    /// Kills one node with SIGKILL and restarts it.
    KillOne "kill-one",
    /// Kills a shard's leader.
    KillLeader "kill-leader",
    /// Kills a shard's leader while one follower lacks committed entries.
    KillAhead "kill-ahead",
    /// Kills the largest minority of the nodes at once.
    KillMinority "kill-minority",
    /// Kills a majority of the nodes at once.
    KillMajority "kill-majority",
    /// Kills all nodes at once.
    KillAll "kill-all",
    /// Kills a node during a checkpoint.
    KillInCheckpoint "kill-in-checkpoint",
    /// Kills the sender or receiver during a snapshot transfer.
    KillInSnapshot "kill-in-snapshot",
    /// Kills a node during startup.
    KillInStart "kill-in-start",
    /// Crashes a coordinator before any Prepare. Each crash needs a workload across shards, and a
    /// debug build as --kvnode.
    CrashBegun "crash-begun",
    /// Crashes a coordinator when one shard is prepared.
    CrashPreparing "crash-preparing",
    /// Crashes a coordinator when all shards are prepared.
    CrashPrepared "crash-prepared",
    /// Crashes a coordinator that has proposed its decision.
    CrashDeciding "crash-deciding",
    /// Crashes a coordinator between its decision and its response.
    CrashDecided "crash-decided",
    /// Crashes a coordinator when one shard is resolved.
    CrashResolving "crash-resolving",
    /// Crashes a coordinator before it forgets a resolved transaction.
    CrashResolved "crash-resolved",
    /// Crashes a coordinator before it releases the intents of a failed attempt.
    CrashAborting "crash-aborting",
    /// Crashes a coordinator, and then a participant that has learned an outcome.
    CrashRecovering "crash-recovering",
    /// Pauses nodes, often a leader, with SIGSTOP for 0.1 to 30 s.
    Pause "pause",
    /// Pauses a shard's leader for longer than the election timeout.
    PauseLeader "pause-leader",
    /// Performs a rolling restart with SIGTERM.
    Restart "restart",
    /// Transfers leadership repeatedly.
    Transfer "transfer",
    /// Isolates one node.
    PartitionOne "partition-one",
    /// Isolates the leader of a busy shard until another is elected.
    PartitionLeader "partition-leader",
    /// Partitions the nodes into two halves.
    PartitionHalves "partition-halves",
    /// Partitions the nodes three ways, so that no side has a majority.
    PartitionThree "partition-three",
    /// Partitions the nodes three ways and restarts some meanwhile; needs a CRDT workload.
    PartitionRestart "partition-restart",
    /// Lets each node reach a different majority; needs five or more nodes.
    PartitionRing "partition-ring",
    /// Partitions the nodes into two halves, with one node that reaches both.
    PartitionBridge "partition-bridge",
    /// Blocks either the inbound or the outbound traffic of a node.
    PartitionOneWay "partition-one-way",
    /// Isolates and reconnects one node repeatedly.
    PartitionFlapping "partition-flapping",
    /// Partitions the clients from some of the nodes.
    PartitionClients "partition-clients",
    /// Adds latency and limits bandwidth on all links.
    Slow "slow",
    /// Resets all connections of a node repeatedly.
    Resets "resets",
    /// Drops some packets between one node and its peers; needs --network namespaces.
    Loss "loss",
    /// Shifts the wall clock of one or all nodes by 3 s, an hour or a year.
    Clock "clock",
    /// Makes the wall clock of one or all nodes run 10% fast or slow.
    ClockDrift "clock-drift",
    /// Performs a rolling upgrade from --older, with a rollback before the last node.
    Upgrade "upgrade",
    /// Adds a node. This and the next eight faults also kill or isolate nodes meanwhile.
    Add "add",
    /// Adds a node and decommissions it.
    Drain "drain",
    /// Adds a node, kills and removes it, and waits for its replicas to be rebuilt.
    Remove "remove",
    /// Deletes a node's data and replaces the node.
    Replace "replace",
    /// Starts a node with an empty disk, expects it to be rejected, and replaces it.
    Wipe "wipe",
    /// Starts a node from an older copy of its disk, expects it to be fenced, and replaces it.
    Rollback "rollback",
    /// Loses two nodes, recovers their shards, and lets both return; needs five or more nodes, and
    /// is not part of `all`.
    Recover "recover",
    /// Splits a shard.
    Split "split",
    /// Merges two shards.
    Merge "merge",
    /// Isolates a node until its replicas are rebuilt on a new one; needs a CRDT workload.
    Repair "repair",
    /// Rotates the CA and all certificates. Enables TLS and restricts clients to their key prefix;
    /// cannot be combined with upgrade.
    Rotate "rotate",
    /// Fills a node's disk.
    DiskFull "disk-full",
    /// Delays every sync of a node's disk by half a second.
    DiskSlow "disk-slow",
    /// Limits a node to almost no additional memory.
    Memory "memory",
    /// Limits a node to 5% of a CPU.
    Cpu "cpu",
    /// Combines a host fault, a network fault, a process fault and leadership transfers.
    Storm "storm",
    /// Cuts the link between a leader and one node. After 10 s of a gray fault, no request may fail
    /// at any node. Gray faults combine only with each other.
    GrayLink "gray-link",
    /// Cuts such a link in one direction.
    GrayOneWay "gray-one-way",
    /// Cuts and restores such a link every few seconds.
    GrayFlapping "gray-flapping",
    /// Delays every sync of one node by 1.5 s.
    GrayDisk "gray-disk",
    /// Delays every disk read of a leader by 1.5 s.
    GrayReads "gray-reads",
    /// Drops the large packets between a leader and its peers. Requests at that node may fail if it
    /// fails /servingz, which also holds for the next three faults.
    GrayMtu "gray-mtu",
    /// Drops 10% of those packets; needs --network namespaces.
    GrayLoss "gray-loss",
    /// Delays those packets by 0.3 to 0.5 s each way; needs --network proxies.
    GraySlow "gray-slow",
    /// Limits a leader to 2% of a CPU.
    GrayCpu "gray-cpu",
    /// Pauses a leader for 3 s in every 11. From the third pause, no request may fail at the other
    /// nodes.
    GrayFreeze "gray-freeze",
}

impl FaultKind {
    /// Parses a fault name, a prefix such as `kill`, or `all`.
    ///
    /// # Errors
    /// Fails if no fault matches.
    pub fn named(word: &str) -> Result<Vec<FaultKind>, String> {
        if let Some(kind) = FaultKind::ALL.iter().find(|kind| kind.name() == word) {
            return Ok(vec![*kind]);
        }
        let begins = |kind: &&FaultKind| {
            let rest = kind.name().strip_prefix(word);
            word == "all" || rest.is_some_and(|rest| rest.starts_with('-'))
        };
        let found: Vec<FaultKind> = FaultKind::ALL.iter().filter(begins).copied().collect();
        if found.is_empty() {
            let names: Vec<&str> = FaultKind::ALL.iter().map(|kind| kind.name()).collect();
            return Err(format!(
                "there is no fault {word}; expected all, kill, crash, partition, gray, or one of \
                 {}",
                names.join(", ")
            ));
        }
        Ok(found)
    }

    /// Whether the fault can be injected under this workload.
    #[must_use]
    pub fn suits(self, workload: Workload) -> bool {
        let is_crdt = workload.crdt().is_some();
        match self {
            FaultKind::PartitionRestart | FaultKind::Repair => is_crdt,
            FaultKind::Split | FaultKind::Merge => !is_crdt,
            // These are provoked with large values.
            FaultKind::KillInCheckpoint | FaultKind::KillInSnapshot | FaultKind::Memory => !is_crdt,
            // Watches and snapshot reads end at a recovery.
            FaultKind::Recover => workload.subject().is_none_or(|it| it == Subject::Lock),
            // The holder of a lock has no rivals that would make it abort.
            FaultKind::CrashAborting => workload.subject() != Some(Subject::Lock),
            // The clients that judge availability send no CRDT updates.
            kind if kind.is_gray() => !is_crdt,
            _ => true,
        }
    }

    /// Whether every node must keep serving during the fault. That holds only without other faults,
    /// some of whose effects last, so a run has either only such faults or none.
    #[must_use]
    pub fn is_gray(self) -> bool {
        self.name().starts_with("gray-")
    }

    /// Whether the faulty node may fail its serving probe instead of serving.
    pub(crate) fn may_stop_serving(self) -> bool {
        use FaultKind::{GrayCpu, GrayLoss, GrayMtu, GraySlow};
        matches!(self, GrayMtu | GrayLoss | GraySlow | GrayCpu)
    }

    /// Whether the fault needs a cluster of at least five nodes.
    #[must_use]
    pub fn needs_five_nodes(self) -> bool {
        matches!(self, FaultKind::PartitionRing | FaultKind::Recover)
    }

    /// Whether the fault can be injected while the cluster splits and merges small shards.
    #[must_use]
    pub fn suits_auto_reshard(self) -> bool {
        match self {
            // Their large values would make dozens of shards that never merge.
            FaultKind::KillInCheckpoint | FaultKind::KillInSnapshot | FaultKind::Memory => false,
            // An older release does not merge.
            FaultKind::Upgrade => false,
            kind => !kind.is_gray(),
        }
    }

    /// Whether the fault can miss its moment, or lose its shard to an automatic split or merge.
    pub(crate) fn can_miss(self) -> bool {
        use FaultKind::{Merge, PartitionLeader, Split, Transfer};
        matches!(self, PartitionLeader | Transfer | Split | Merge)
            || self.name().starts_with("kill-")
            || self.crash_point().is_some()
    }

    /// Whether the fault destroys a node's data.
    pub(crate) fn loses_disk(self) -> bool {
        matches!(
            self,
            FaultKind::Remove
                | FaultKind::Replace
                | FaultKind::Wipe
                | FaultKind::Rollback
                | FaultKind::Recover
        )
    }

    /// Whether the fault changes which replicas a shard has.
    pub(crate) fn moves_replicas(self) -> bool {
        self.loses_disk() || matches!(self, FaultKind::Add | FaultKind::Drain | FaultKind::Repair)
    }

    /// Whether this network supports the fault.
    #[must_use]
    pub fn is_supported_by(self, network: Network) -> bool {
        match self {
            FaultKind::Loss | FaultKind::GrayLoss => network == Network::Namespaces,
            FaultKind::Slow
            | FaultKind::GraySlow
            | FaultKind::Add
            | FaultKind::Drain
            | FaultKind::Remove
            | FaultKind::Repair => network == Network::Proxies,
            _ => true,
        }
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// Distributes the kinds randomly over `runs` runs, `each` per run and none twice in one run.
#[must_use]
pub fn distribute(
    kinds: &[FaultKind],
    runs: usize,
    each: usize,
    random: &mut impl Rng,
) -> Vec<Vec<FaultKind>> {
    let mut left: Vec<FaultKind> = Vec::new();
    let hands = (0..runs).map(|_| {
        let mut hand: Vec<FaultKind> = Vec::new();
        while hand.len() < each.min(kinds.len()) {
            match left.iter().position(|kind| !hand.contains(kind)) {
                Some(at) => hand.push(left.remove(at)),
                None => left.extend(kinds.sample(random, kinds.len())),
            }
        }
        hand
    });
    hands.collect()
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    #[test]
    fn every_kind_is_dealt_and_none_twice_to_one_run() {
        const EACH: usize = 6;
        let mut random = StdRng::seed_from_u64(crate::seed::from_env());
        let runs = FaultKind::ALL.len().div_ceil(EACH);
        let hands = distribute(FaultKind::ALL, runs, EACH, &mut random);
        for kind in FaultKind::ALL {
            assert!(hands.iter().any(|hand| hand.contains(kind)), "{kind}");
        }
        for hand in &hands {
            let mut kinds = hand.clone();
            kinds.sort_unstable();
            kinds.dedup();
            assert_eq!(kinds.len(), EACH, "{hand:?}");
        }
        assert_eq!(
            distribute(&[FaultKind::Pause], 2, EACH, &mut random),
            [[FaultKind::Pause], [FaultKind::Pause]]
        );
    }

    #[test]
    fn kinds_are_found_by_their_names() {
        for kind in FaultKind::ALL {
            assert_eq!(FaultKind::named(kind.name()), Ok(vec![*kind]));
            assert!(kind.about().ends_with('.'), "{kind}");
        }
        assert_eq!(FaultKind::named("kill").map(|kinds| kinds.len()), Ok(9));
        assert_eq!(FaultKind::named("all").map(|kinds| kinds.len()), Ok(FaultKind::ALL.len()));
        assert!(
            FaultKind::named("kil").is_err_and(|reason| reason.contains("there is no fault kil;"))
        );
    }
}
