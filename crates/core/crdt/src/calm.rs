//! Which operations coordinate, and which results are final.
//!
//! By the CALM theorem, exactly the monotone operations need no coordination. [`classify`] selects
//! a request's path, labels its metric and provides its explanation.

use quorate_proto::v1::{
    Coordination, Copies, CopiesRule, CrdtType, Threshold, UpdateRequest, crdt_change::Action,
    threshold::Predicate,
};

/// A request, reduced to what decides its coordination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// An update.
    Update {
        /// Whether it has a negative increment.
        subtracts: bool,
        /// The replicas that must store it.
        copies: Demand,
    },
    /// A read or listing.
    Read {
        /// The writers that it consults.
        reads: Demand,
    },
    /// A read or listing that includes every acknowledged update.
    ExactRead,
    /// A threshold query.
    Threshold(Query),
    /// A seal.
    Seal,
    /// An erase.
    Erase,
    /// A claim of the rights of lost writers.
    Reclaim,
}

/// The replicas that a client asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Demand {
    /// Only the serving replica.
    One,
    /// A greater number, a majority or all.
    Several,
    /// The Raft log.
    Settled,
}

/// What a threshold is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Query {
    /// The value of a counter.
    Value,
    /// The sum of a counter's increments.
    Increments,
    /// One member, or the number of members.
    Members,
}

/// Whether later updates can change a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finality {
    /// The operation is a write.
    None,
    /// Any result can change.
    Never,
    /// "Yes" is final.
    WhenReached,
    /// Every result is final.
    Always,
}

/// A row of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Class {
    /// The replicas that the operation needs.
    pub coordination: Coordination,
    /// Whether its result can change.
    pub finality: Finality,
    /// The explanation for users.
    pub reason: &'static str,
}

/// Classifies an operation on a key, which the serving replica may know to be `sealed`.
#[must_use]
pub fn classify(crdt_type: CrdtType, operation: Operation, sealed: bool) -> Class {
    use Coordination::{AllWriters, Escrow, Majority, None as Local, Requested};
    use Finality::{Always, Never, WhenReached};
    use Operation::{Erase, ExactRead, Read, Reclaim, Seal, Threshold, Update};

    let query = |coordination, finality, reason| Class { coordination, finality, reason };
    let write = |coordination, reason| query(coordination, Finality::None, reason);
    match (operation, crdt_type) {
        (Read { .. } | ExactRead | Threshold(_), _) if sealed => {
            query(Local, Always, "the key is sealed, so this replica has all its updates")
        }
        (Update { .. }, _) if sealed => write(Local, "the key is sealed, so updates are rejected"),
        (Update { copies: Demand::Settled, .. }, _) => {
            write(Majority, "the request waits until the update is committed in the Raft log")
        }
        (Update { subtracts: true, .. }, CrdtType::Bounded) => {
            write(Escrow, "the bound is not monotone, so a replica spends only its own rights")
        }
        (Update { copies: Demand::Several, .. }, _) => {
            write(Requested, "updates commute, but the request waits for more copies")
        }
        (Update { copies: Demand::One, .. }, _) => write(Local, "updates commute"),
        (Read { reads: Demand::One }, _) => {
            query(Local, Never, "a plain read returns the updates that one replica has")
        }
        (Read { .. }, _) => query(Requested, Never, "the request consults several writers"),
        (ExactRead, _) => {
            query(AllWriters, Never, "an unseen update at any writer could change the result")
        }
        (Threshold(Query::Increments), _)
        | (Threshold(Query::Value), CrdtType::GrowCounter)
        | (Threshold(Query::Members), CrdtType::GrowSet) => {
            query(Local, WhenReached, "the threshold is monotone: it only changes from no to yes")
        }
        (Threshold(_), _) => query(
            AllWriters,
            Never,
            "the threshold is not monotone for this type, because a decrement or remove could \
             retract it; seal the key first, use an exact read, or await a counter's increments",
        ),
        (Seal, _) if sealed => write(Majority, "the key is sealed, which the leader confirms"),
        (Seal, _) => write(AllWriters, "every writer must stop and report its updates of the key"),
        (Erase, _) => write(Majority, "an erase does not commute, so the Raft log orders it"),
        (Reclaim, _) => write(AllWriters, "any writer may hold subtractions of a lost one"),
    }
}

/// Returns the metric label of a kind of coordination.
#[must_use]
pub fn label(coordination: Coordination) -> &'static str {
    match coordination {
        Coordination::Unspecified | Coordination::None => "none",
        Coordination::Requested => "requested",
        Coordination::Escrow => "escrow",
        Coordination::Majority => "majority",
        Coordination::AllWriters => "all_writers",
    }
}

impl Operation {
    /// Describes an update.
    #[must_use]
    pub fn update(request: &UpdateRequest) -> Self {
        let mut actions = request.changes.iter().map(|change| &change.action);
        let subtracts = actions.any(|action| matches!(action, Some(Action::Increment(..0))));
        Self::Update { subtracts, copies: Demand::of(request.copies.as_ref()) }
    }

    /// Describes a read or listing.
    #[must_use]
    pub fn read(reads: Option<&Copies>, exact: bool) -> Self {
        if exact { Self::ExactRead } else { Self::Read { reads: Demand::of(reads) } }
    }

    /// Describes a threshold query.
    #[must_use]
    pub fn threshold(threshold: &Threshold) -> Self {
        Self::Threshold(match threshold.predicate {
            None | Some(Predicate::ValueAtLeast(_)) => Query::Value,
            Some(Predicate::IncrementsAtLeast(_)) => Query::Increments,
            Some(Predicate::HasMember(_) | Predicate::MembersAtLeast(_)) => Query::Members,
        })
    }

    /// Returns the metric label.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Update { .. } => "update",
            Self::Read { .. } => "read",
            Self::ExactRead => "exact_read",
            Self::Threshold(_) => "threshold",
            Self::Seal => "seal",
            Self::Erase => "erase",
            Self::Reclaim => "reclaim",
        }
    }
}

impl Demand {
    fn of(copies: Option<&Copies>) -> Self {
        match copies.map(|it| (it.rule(), it.count)) {
            None | Some((CopiesRule::Unspecified, 0 | 1)) => Self::One,
            Some((CopiesRule::Settled, _)) => Self::Settled,
            Some(_) => Self::Several,
        }
    }
}

impl Finality {
    /// Returns the explanation for users; empty for a write.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Never => "not final: another update can change the result",
            Self::WhenReached => "yes is final until the key is erased; no means not yet",
            Self::Always => "final until the key is erased",
        }
    }
}
