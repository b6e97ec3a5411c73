//! Coverage counters for the situations that a simulation must reach.

/// Declares the situations, each with its name for people.
macro_rules! situations {
    ($($situation:ident = $name:literal,)+) => {
        /// Something that happened to a simulated cluster.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Situation {
            $($situation,)+
        }

        /// The names of all situations, in their order.
        pub const NAMES: &[&str] = &[$($name,)+];
    };
}

situations! {
    // --- Everyday life -----------------------------------------------------------------------
    Elected = "a leader is elected",
    Proposed = "a proposal is accepted",
    Applied = "an entry is applied",
    Read = "a read is answered",
    AgeKnown = "a replica knows how old its state is",
    Compacted = "a log is compacted",
    Crashed = "a replica crashes",
    Paused = "a process stops for a while",
    Cut = "a link is cut",

    // --- Elections ---------------------------------------------------------------------------
    ElectionRepeated = "a candidate stands again in the next term",
    LateVote = "a vote arrives after its election",
    VoteAfterRestart = "a replica votes in the term in which it started again",
    TwoLeaders = "two replicas believe to lead",
    QuorumLost = "a leader steps down because it hears no quorum",

    // --- Replication -------------------------------------------------------------------------
    Truncated = "entries of a follower are replaced",
    TruncatedWhileWritten = "entries are replaced while they are being written",
    MajorityReplaced = "an entry on the disks of a majority is replaced",
    InheritedCommitted = "entries of earlier terms are committed by one of the new term",
    CommittedBeforeOwnWrite = "a leader commits what it has not written yet",
    FollowerBehindCommit = "a follower knows of commits that it has not written yet",
    LateAnswer = "an answer to an earlier leadership arrives",
    Regressed = "a leader finds a disk that went back",
    Malformed = "a damaged append is dropped",
    Full = "a proposal is refused because too much is not committed",
    LeaderLostEntries = "a leader crashes before it has written its last entries",
    WritesSurvived = "of the writes under way at a crash some survive",

    // --- Snapshots ---------------------------------------------------------------------------
    Installed = "a snapshot is installed",
    InstallFailed = "an installation fails",
    InstalledWhileWriting = "a snapshot is installed while entries are being written",
    CrashedAfterInstall = "the power fails between the installation of a snapshot and its report",
    SnapshotNotNeeded = "a snapshot arrives that is not needed",
    SnapshotOfJoint = "a snapshot holds a joint configuration",

    // --- Reads -------------------------------------------------------------------------------
    ReadDropped = "a read ends with its leader",
    ReadsFull = "a read is refused because too many wait",
    ReadByLease = "a read is answered by a lease",

    // --- Transfers ---------------------------------------------------------------------------
    Transferred = "a leader hands over",
    TransferForced = "a leader hands over whether or not the target catches up",
    TransferTimedOut = "a transfer is given up",
    TransferReplaced = "a transfer is replaced by another",

    // --- Rest --------------------------------------------------------------------------------
    Rested = "a leader rests, and its group with it",
    Woken = "a group is woken because its nodes do not agree that it rests",

    // --- Members -----------------------------------------------------------------------------
    MembersChanged = "a change of the members begins",
    ChangeRefused = "a change of the members is refused",
    ChangeTruncated = "a change of the members is taken back with its entry",
    ElectedInChange = "a leader is elected during a change of the members",
    ElectedWhileRemoved = "a replica is elected that is being removed",
    Retired = "a removed replica is deleted, and its node gets another",
    ForAnother = "a message arrives for a replica that is no longer there",
}

/// How often each situation occurred.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tally([u64; NAMES.len()]);

impl Default for Tally {
    fn default() -> Self {
        Self([0; NAMES.len()])
    }
}

impl Tally {
    pub fn add(&mut self, situation: Situation, times: u64) {
        self.0[situation as usize] += times;
    }

    /// Counts a situation if it is there.
    pub fn note(&mut self, situation: Situation, there: bool) {
        self.add(situation, u64::from(there));
    }

    pub fn count(&self, situation: Situation) -> u64 {
        self.0[situation as usize]
    }

    pub fn merge(&mut self, other: &Tally) {
        self.0.iter_mut().zip(other.0).for_each(|(total, more)| *total += more);
    }

    /// All situations by their names, the rarest first.
    pub fn by_rarity(&self) -> Vec<(&'static str, u64)> {
        let mut counts: Vec<_> = NAMES.iter().copied().zip(self.0).collect();
        counts.sort_by_key(|(_, count)| *count);
        counts
    }
}
