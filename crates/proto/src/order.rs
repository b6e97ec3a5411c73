//! The requests about the cluster's shape, which all go one way: to the leader of the meta group.

pub use crate::raft::v1::order_request::Order;

impl Order {
    /// Whether it only asks.
    #[must_use]
    pub fn changes_nothing(&self) -> bool {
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
            Order::ListMoves(_) | Order::VerifyShard(_) => true,
        }
    }
}
