//! The steps that the protocol reports.

/// A step of the protocol. A committing attempt passes the first seven in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// An attempt has entered the running set.
    Begun,
    /// One participant has reported that it holds its intents.
    ShardPrepared,
    /// All participants hold their intents.
    Prepared,
    /// Decide is queued for the log.
    DecideProposed,
    /// Decide has committed the attempt, and the client is not answered yet.
    Decided,
    /// One participant has applied a decision.
    ShardResolved,
    /// All participants have applied a decision, which is not forgotten yet.
    Resolved,
    /// The coordinator is about to release the intents of a failed attempt.
    Aborting(AbortCause),
    /// A participant has asked about an old intent, and is about to resolve it.
    OutcomeLearned {
        /// Whether the attempt committed.
        committed: bool,
    },
    /// A client's lower bound for the commit time was too far ahead of the clocks.
    AfterIgnored,
    /// A transaction made no attempt, because too many were queued for its keys.
    Shed,
}

/// Why an attempt was aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AbortCause {
    /// It gave way to an older request, or waited too long for a key.
    Conflict,
    /// A shard did not answer, or changed its leader.
    Unavailable,
    /// A shard was split, merged or added.
    Rerouted,
    /// The log times of its shards are too far apart.
    TimeAhead,
    /// It exceeded a limit, or its session was rejected.
    Refused,
    /// An earlier request with its session sequence has committed.
    Duplicate,
}

impl AbortCause {
    /// All causes, in order of declaration.
    pub const ALL: [Self; 6] = [
        Self::Conflict,
        Self::Unavailable,
        Self::Rerouted,
        Self::TimeAhead,
        Self::Refused,
        Self::Duplicate,
    ];

    /// Returns the metric label.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Conflict => "conflict",
            Self::Unavailable => "unavailable",
            Self::Rerouted => "rerouted",
            Self::TimeAhead => "time_ahead",
            Self::Refused => "refused",
            Self::Duplicate => "duplicate",
        }
    }
}
