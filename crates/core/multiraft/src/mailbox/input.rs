//! The requests and notifications that an event loop handles.

use bytes::Bytes;
use quorate_raft::{
    Entry, Envelope, GroupId, Index, Message, NodeId, PersistToken, ReplicaId, ReplicationSession,
    SnapshotMeta, Status, TransferError,
};
use tokio::sync::oneshot;

use crate::mailbox::inbox::Weighted;
use crate::replica::change_replicas::{ChangeReplicas, ChangeReplicasStatus};
use crate::replica::group::Group;
use crate::request::{Proposal, ReadIndexRequest};

/// An input to an event loop.
#[derive(Debug)]
pub(crate) enum Input {
    Messages(Vec<Envelope>),
    Propose(Proposal),
    Read(ReadIndexRequest),
    Persisted(Vec<(GroupId, PersistToken)>),
    Applied(GroupId, Index),
    Installed(GroupId, SnapshotMeta),
    InstallFailed(GroupId),
    SnapshotBegins {
        group: GroupId,
        to: ReplicaId,
        session: ReplicationSession,
        last: Index,
        /// Receives whether the follower still needs the snapshot.
        needed: oneshot::Sender<bool>,
    },
    SnapshotSent {
        group: GroupId,
        to: ReplicaId,
        session: ReplicationSession,
        ok: bool,
    },
    BulkDropped {
        group: GroupId,
        to: ReplicaId,
    },
    PeerRefused(NodeId),
    /// A checkpoint covers the log up to here.
    Compact(GroupId, Index),
    Transfer {
        group: GroupId,
        to: ReplicaId,
        is_forced: bool,
        done: oneshot::Sender<Result<(), TransferError>>,
    },
    Campaign(GroupId),
    ForceSoleMember(GroupId, Option<Bytes>),
    ChangeReplicas(GroupId, Box<ChangeReplicas>, oneshot::Sender<ChangeReplicasStatus>),
    Add(Box<Group>),
    /// The sender is dropped after the replica's last write completion.
    Remove(GroupId, oneshot::Sender<()>),
    /// Like `Remove`, but leaves the log on disk and returns its entries.
    Suspend(GroupId, oneshot::Sender<Vec<Entry>>),
    Status(oneshot::Sender<Vec<(GroupId, Status)>>),
    Stop,
}

/// The fixed part of an input's weight: about its size in memory.
const INPUT_BYTES: usize = 128;

impl Weighted for Input {
    fn weight(&self) -> usize {
        let variable = match self {
            Input::Propose(proposal) => proposal.payload.len(),
            Input::Messages(envelopes) => envelopes.iter().map(envelope_bytes).sum(),
            _ => 0,
        };
        INPUT_BYTES + variable
    }
}

pub(crate) fn envelope_bytes(envelope: &Envelope) -> usize {
    let entries = match &envelope.message {
        Message::Append { entries, .. } => {
            entries.iter().map(|entry| entry.payload.len() + INPUT_BYTES).sum()
        }
        _ => 0,
    };
    INPUT_BYTES + entries
}
