//! What to mirror, and the events that a mirror reports.

use crate::transfer::Cluster;

/// Two clusters and the keyspaces to replicate between them.
#[derive(Clone)]
pub struct Mirror<'a> {
    /// The cluster that accepts writes.
    pub source: Cluster,
    /// Its endpoints, for display.
    pub source_endpoints: String,
    /// The cluster that follows it. May be the source if `rename` is set.
    pub standby: Cluster,
    /// Its endpoints, for display.
    pub standby_endpoints: String,
    /// The source's keyspaces; none = all that can be mirrored.
    pub keyspaces: Vec<String>,
    /// The name of the only keyspace in the standby.
    pub rename: Option<String>,
    /// Whether a new keyspace may lose required labels that the standby's nodes lack.
    pub ignore_placement: bool,
    /// Whether the standby also gets the users and roles of the source, and loses its own.
    pub users: bool,
    /// Receives the events.
    pub report: &'a dyn Fn(Event<'_>),
}

impl Mirror<'_> {
    /// Returns the name that a source keyspace has in the standby.
    pub(crate) fn standby_name<'a>(&'a self, source: &'a str) -> &'a str {
        self.rename.as_deref().unwrap_or(source)
    }

    /// Returns `rename` if it differs from the keyspace's name.
    pub(crate) fn new_name(&self) -> Option<&str> {
        self.rename.as_ref().filter(|name| !self.keyspaces.contains(name)).map(String::as_str)
    }

    /// Returns whether a source keyspace was chosen, by name or by default.
    pub(crate) fn selects(&self, source: &str) -> bool {
        self.keyspaces.is_empty() || self.keyspaces.iter().any(|name| name == source)
    }

    pub(crate) fn emit(&self, kind: EventKind, keyspace: Option<&str>, message: &str) {
        (self.report)(Event { kind, keyspace, message });
    }
}

/// The operator's consent to overwrite data in the standby.
///
/// Consent is used up when the keyspaces become standbys. A supervisor that repeats the command
/// after a promotion, or after the source was wiped, therefore destroys nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Replace {
    /// Overwrite nothing.
    Nothing,
    /// Overwrite the keyspaces if none of them has ever been a standby, and no source is empty.
    FirstStart,
    /// Overwrite them if they are still in the state whose refusal named this code.
    Confirmed(String),
}

/// Something that the operator should know.
#[derive(Clone, Copy, Debug)]
pub struct Event<'a> {
    /// What happened.
    pub kind: EventKind,
    /// The source keyspace, unless the event concerns all of them.
    pub keyspace: Option<&'a str>,
    /// A human-readable description.
    pub message: &'a str,
}

/// The kind of an [`Event`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// Something is not mirrored.
    Omitted,
    /// The standby's own data will be overwritten.
    Replacing,
    /// A copy has started or made progress.
    Copying,
    /// A keyspace has a checkpoint, and follows the source's changes.
    Following,
    /// The mirror makes no progress.
    Waiting,
    /// It makes progress again.
    Resumed,
    /// The users and roles of the standby were updated.
    Users,
}

impl EventKind {
    /// Returns the name for machine-readable output.
    pub fn name(self) -> &'static str {
        match self {
            Self::Omitted => "omitted",
            Self::Replacing => "replacing",
            Self::Copying => "copying",
            Self::Following => "following",
            Self::Waiting => "waiting",
            Self::Resumed => "resumed",
            Self::Users => "users",
        }
    }
}
