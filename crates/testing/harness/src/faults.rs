//! The nemesis, which injects faults into a cluster under load.
//!
//! A fault is recorded as installed only once its effect is observed: a process exited or paused,
//! traffic hit a blocked link, or a node reported a full disk or a wrong clock. Otherwise it is
//! recorded as skipped, with the reason.

mod cgroups;
mod clocks;
mod crashes;
mod host;
mod members;
mod network;
mod processes;
mod shards;
mod timed_kills;

use std::fmt;
use std::time::Duration;

use quorate_checker::FaultState;
use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use crate::cluster::{Cluster, Network};
use crate::links::Link;
use crate::workers::Workers;

pub use host::FaultResources;
pub use shards::Reshardings;
pub(crate) use timed_kills::LOG_LEVEL;

/// How long to wait for a fault's effect.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(5);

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
    /// Crashes a coordinator before any Prepare. Each crash needs bank or list-append, and a
    /// --kvnode with the seeded-bugs feature.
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
    /// Adds a node. This and the next seven faults also kill or isolate nodes meanwhile.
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
    /// Splits a shard.
    Split "split",
    /// Merges two shards.
    Merge "merge",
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
                "there is no fault {word}; expected all, kill, crash, partition, or one of {}",
                names.join(", ")
            ));
        }
        Ok(found)
    }
}

impl FaultKind {
    /// Whether this network supports the fault.
    #[must_use]
    pub fn is_supported_by(self, network: Network) -> bool {
        match self {
            FaultKind::Loss => network == Network::Namespaces,
            FaultKind::Slow | FaultKind::Add | FaultKind::Drain | FaultKind::Remove => {
                network == Network::Proxies
            }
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
                None => left.extend(kinds.choose_multiple(random, kinds.len())),
            }
        }
        hand
    });
    hands.collect()
}

/// An active fault.
#[derive(Debug)]
pub struct ActiveFault {
    /// The fault's kind.
    pub kind: FaultKind,
    /// A description of its target.
    pub target: String,
    /// The targeted nodes, if it singles any out.
    pub nodes: Vec<u64>,
    /// The nodes that it killed and has not restarted.
    ended: Vec<u64>,
    /// The nodes that it cuts off from all others, in both directions and until it is healed.
    isolated: Vec<u64>,
    undo: Vec<Undo>,
    repeat: Vec<Repeat>,
}

/// An action that heals a fault.
#[derive(Debug)]
enum Undo {
    /// Start all stopped nodes.
    Start,
    /// Resume these nodes.
    Resume(Vec<u64>),
    /// Open all links.
    Heal,
    /// Reset the clocks of these nodes.
    Clocks(Vec<u64>),
    /// Free the disk space.
    Disk,
    /// Remove the sync delay.
    SlowDisk,
    /// Remove the node from its cgroup.
    Cgroup(cgroups::Cgroup),
}

/// An action that repeats while a fault is active.
#[derive(Debug)]
enum Repeat {
    /// Open and close these links.
    Links { links: Vec<(u64, u64)>, closed: Link, for_ms: u64, open_ms: u64 },
    /// Transfer a leadership.
    Transfers,
}

/// Injects and heals faults.
pub struct Nemesis<'a> {
    /// The cluster.
    pub cluster: &'a mut Cluster,
    /// The resources prepared for the faults.
    pub resources: &'a FaultResources,
    /// The workers, in whose history faults are recorded.
    pub workers: &'a Workers,
    /// Chooses the targets.
    pub random: &'a mut StdRng,
    /// Collects the violations observed while injecting faults.
    pub violations: &'a mut Vec<String>,
    /// Counts the splits and merges.
    pub reshardings: &'a mut Reshardings,
    /// The nodes that hold no voters of the workload's keyspace.
    pub readers: &'a [u64],
}

impl ActiveFault {
    fn new(kind: FaultKind, target: impl Into<String>, undo: Undo) -> ActiveFault {
        let (target, undo) = (target.into(), vec![undo]);
        let (nodes, ended) = (Vec::new(), Vec::new());
        ActiveFault { kind, target, nodes, ended, isolated: Vec::new(), undo, repeat: Vec::new() }
    }

    fn on(self, nodes: &[u64]) -> ActiveFault {
        ActiveFault { nodes: nodes.to_vec(), ..self }
    }
}

/// Formats node ids as `n1 n2`.
fn names(nodes: &[u64]) -> String {
    nodes.iter().map(|id| format!("n{id}")).collect::<Vec<_>>().join(" ")
}

impl Nemesis<'_> {
    /// Injects a fault and records it in the history.
    ///
    /// # Errors
    /// Returns the reason why it was skipped.
    pub async fn begin(&mut self, kind: FaultKind) -> Result<ActiveFault, String> {
        let begun = match kind {
            FaultKind::Storm => self.storm().await,
            kind => self.install(kind).await,
        };
        match &begun {
            Ok(fault) => {
                let (target, ended) = (&fault.target, &fault.ended);
                self.workers.record_fault(kind.name(), target, FaultState::Installed, ended);
                self.record_separation(&fault.isolated);
            }
            Err(reason) => self.workers.record_fault(kind.name(), reason, FaultState::Skipped, &[]),
        }
        begun
    }

    /// Records which voters can exchange data, as evidence for the copies that writes claim.
    fn record_separation(&self, isolated: &[u64]) {
        let is_up = |id: u64| self.cluster.is_running(id) && !self.cluster.is_paused(id);
        let mut voters = self.cluster.ids();
        voters.retain(|id| is_up(*id) && !self.readers.contains(id));
        let (inside, outside) = voters.into_iter().partition(|id| isolated.contains(id));
        self.workers.record_connectivity(vec![inside, outside]);
    }

    /// Ends the recorded separation. Call it before reconnecting or starting a node.
    fn record_reunion(&self) {
        self.workers.record_connectivity(Vec::new());
    }

    async fn install(&mut self, kind: FaultKind) -> Result<ActiveFault, String> {
        match kind {
            FaultKind::KillOne
            | FaultKind::KillLeader
            | FaultKind::KillMinority
            | FaultKind::KillMajority
            | FaultKind::KillAll => Ok(self.kill(kind).await),
            FaultKind::KillAhead => self.kill_ahead().await,
            FaultKind::KillInCheckpoint | FaultKind::KillInSnapshot | FaultKind::KillInStart => {
                let hit = self.timed_kill(kind).await;
                self.workers.set_heavy(false);
                hit
            }
            FaultKind::CrashBegun
            | FaultKind::CrashPreparing
            | FaultKind::CrashPrepared
            | FaultKind::CrashDeciding
            | FaultKind::CrashDecided
            | FaultKind::CrashResolving
            | FaultKind::CrashResolved
            | FaultKind::CrashAborting
            | FaultKind::CrashRecovering => self.crash(kind).await,
            FaultKind::Pause | FaultKind::PauseLeader => self.pause(kind).await,
            FaultKind::Restart => self.restart().await,
            FaultKind::Transfer => self.transfer().await,
            FaultKind::PartitionOne
            | FaultKind::PartitionHalves
            | FaultKind::PartitionRing
            | FaultKind::PartitionBridge
            | FaultKind::PartitionOneWay
            | FaultKind::PartitionFlapping
            | FaultKind::PartitionClients
            | FaultKind::Slow
            | FaultKind::Resets
            | FaultKind::Loss => self.disturb_links(kind).await,
            FaultKind::PartitionLeader => self.depose_leader().await,
            FaultKind::Clock => self.move_clocks().await,
            FaultKind::ClockDrift => self.let_clocks_drift().await,
            FaultKind::Upgrade => self.upgrade().await,
            FaultKind::Add
            | FaultKind::Drain
            | FaultKind::Remove
            | FaultKind::Replace
            | FaultKind::Wipe
            | FaultKind::Rollback => self.change_members(kind).await,
            FaultKind::Split | FaultKind::Merge => self.reshard(kind).await,
            FaultKind::Rotate => self.rotate().await,
            FaultKind::DiskFull => self.fill_disk().await,
            FaultKind::DiskSlow => self.slow_disk_down().await,
            FaultKind::Memory => self.limit_memory().await,
            FaultKind::Cpu => self.limit_cpu().await,
            FaultKind::Storm => unreachable!("a storm consists of the others"),
        }
    }

    /// Rotates the CA, half of the time while a node is down.
    async fn rotate(&mut self) -> Result<ActiveFault, String> {
        let mut fault = match self.random.random() {
            true => self.kill(FaultKind::KillOne).await,
            false => ActiveFault::new(FaultKind::Rotate, "no node", Undo::Start),
        };
        (fault.kind, fault.target) = (FaultKind::Rotate, format!("while {} is down", fault.target));
        if let Err(reason) = self.cluster.rotate_ca().await {
            self.violations.push(reason);
        }
        Ok(fault)
    }

    /// Injects one fault of each family. They are healed in reverse order, so that no step waits
    /// for something that another fault prevents.
    async fn storm(&mut self) -> Result<ActiveFault, String> {
        let machine =
            [FaultKind::Clock, FaultKind::ClockDrift, FaultKind::Cpu, FaultKind::DiskFull];
        let mut network = vec![
            FaultKind::Slow,
            FaultKind::Loss,
            FaultKind::PartitionOneWay,
            FaultKind::PartitionFlapping,
        ];
        network.retain(|kind| kind.is_supported_by(self.cluster.network()));
        let mut process = vec![FaultKind::KillOne, FaultKind::KillLeader, FaultKind::Pause];
        process.extend(&self.resources.crashes);
        let chosen = [
            machine[self.random.random_range(0..machine.len())],
            FaultKind::Transfer,
            network[self.random.random_range(0..network.len())],
            process[self.random.random_range(0..process.len())],
        ];
        let mut storm = ActiveFault::new(FaultKind::Storm, "", Undo::Heal);
        let mut targets = Vec::new();
        for kind in chosen {
            // Individual faults may be skipped.
            let Ok(fault) = self.install(kind).await else { continue };
            targets.push(format!("{kind} {}", fault.target));
            storm.undo.extend(fault.undo);
            storm.ended.extend(fault.ended);
            storm.repeat.extend(fault.repeat);
        }
        storm.target = targets.join(", ");
        if targets.len() > 1 {
            return Ok(storm);
        }
        self.undo(storm.undo).await;
        Err("fewer than two faults took effect".into())
    }

    /// Keeps a fault active for `time`.
    pub async fn hold(&mut self, fault: &ActiveFault, time: Duration) {
        let end = tokio::time::Instant::now() + time;
        if fault.kind.crash_point().is_some() {
            self.require_release(fault).await;
        }
        if fault.repeat.is_empty() {
            return tokio::time::sleep_until(end).await;
        }
        while tokio::time::Instant::now() < end {
            for repeat in &fault.repeat {
                match repeat {
                    Repeat::Links { links, closed, for_ms, open_ms } => {
                        self.set_links(links, Link::Open);
                        tokio::time::sleep(Duration::from_millis(*open_ms)).await;
                        self.set_links(links, *closed);
                        tokio::time::sleep(Duration::from_millis(*for_ms)).await;
                    }
                    Repeat::Transfers => {
                        // A shard may be without a leader at the moment.
                        let _ = self.transfer_leader().await;
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                }
            }
        }
    }

    /// Heals a fault and records that in the history. Does not wait for recovery.
    pub async fn end(&mut self, fault: ActiveFault) {
        self.record_reunion();
        self.undo(fault.undo).await;
        self.workers.record_fault(fault.kind.name(), &fault.target, FaultState::Undone, &[]);
    }

    async fn undo(&mut self, all: Vec<Undo>) {
        for undo in all.into_iter().rev() {
            match undo {
                Undo::Start => self.cluster.start_missing(),
                Undo::Resume(nodes) => {
                    nodes.iter().filter(|id| self.cluster.is_running(**id)).for_each(|id| {
                        self.cluster.resume(*id);
                    });
                }
                Undo::Heal => self.cluster.links().heal(),
                Undo::Clocks(nodes) => self.reset_clocks(&nodes).await,
                Undo::Disk => self.resources.free_disk(),
                Undo::SlowDisk => self.resources.speed_disk_up(),
                Undo::Cgroup(group) => drop(group),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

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
