//! Administrative requests, which the meta group's leader executes.

pub use crate::raft::v1::order_request::Order;

impl Order {
    /// Returns whether the request is a query or a dry run.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        match self {
            Order::AddNode(request) => request.dry_run,
            Order::Decommission(request) => request.dry_run,
            Order::RemoveNode(request) => request.dry_run,
            Order::ReplaceNode(request) => request.dry_run,
            Order::LabelNode(request) => request.dry_run,
            Order::SetReplicas(request) => request.dry_run,
            Order::SetZones(request) => request.dry_run,
            Order::SetBalance(request) => request.dry_run,
            Order::SplitShard(request) => request.dry_run,
            Order::MergeShards(request) => request.dry_run,
            Order::CancelMove(request) => request.dry_run,
            Order::CreateKeyspace(request) => request.dry_run,
            Order::AlterKeyspace(request) => request.dry_run,
            Order::DropKeyspace(request) => request.dry_run,
            Order::Resize(request) => request.dry_run,
            Order::RecoverShards(request) => request.dry_run,
            Order::SetSetting(request) => request.dry_run,
            Order::MaintainNode(request) => request.dry_run,
            Order::AcceptTime(_) => false,
            Order::ListMoves(_) | Order::VerifyShard(_) => true,
        }
    }

    /// Returns the name of the keyspace that the request creates, alters or drops.
    #[must_use]
    pub fn keyspace(&self) -> Option<&str> {
        match self {
            Order::CreateKeyspace(request) => Some(&request.name),
            Order::AlterKeyspace(request) => Some(&request.name),
            Order::DropKeyspace(request) => Some(&request.name),
            _ => None,
        }
    }

    /// Alias of [`Self::is_read_only`].
    #[deprecated(note = "renamed to `is_read_only`")]
    #[must_use]
    pub fn changes_nothing(&self) -> bool {
        self.is_read_only()
    }
}
