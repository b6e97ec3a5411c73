//! How a node without a replica finds the leader, for a call that followers do not forward.

use quorate_router::forward::{Forward, LostResponse};
use quorate_router::peers::Target;
use quorate_router::routing::not_led;
use tonic::Status;
use tonic::transport::Channel;

use super::*;

/// How a scripted node responds.
#[derive(Clone, Copy)]
enum Role {
    Leads,
    /// It names this node as the leader, or none for 0.
    Follows(u64),
    Paused,
}

#[tonic::async_trait]
impl Forward for Role {
    type Response = ();
    const ON_LOSS: LostResponse = LostResponse::Step;

    async fn call(&self, _: Channel, _: Request<()>) -> Result<(), Status> {
        match *self {
            Self::Leads => Ok(()),
            Self::Follows(leader_node_id) => Err(RequestContext::internal()
                .status(&Failure { leader_node_id, ..not_led(GroupId(1)) })),
            Self::Paused => std::future::pending().await,
        }
    }
}

/// Makes a call, gives up on a paused node, and returns the node that was asked.
async fn ask(node: &Node, role_of: impl Fn(u64) -> Role) -> u64 {
    let asked = peers::next_hop(&node.shared, GroupId(1)).expect("a replica").0;
    let (context, role) = (RequestContext::internal(), role_of(asked));
    let call = peers::call(&node.shared, &context, Target::Leader(GroupId(1)), &role);
    let _ = tokio::time::timeout(Duration::from_millis(10), call).await;
    asked
}

/// Returns the positions of the nodes that successive calls ask. `roles` are in the order of the
/// map's preference, and name leaders by their positions from 1.
fn search<const N: usize>(roles: [Role; 3]) -> [u64; N] {
    let mut asked = [0; N];
    block_on(async {
        let holders = (1..=3).map(|id| MapNode { id, ..holder("127.0.0.1:1") });
        let node = Node::with(9, holders.collect(), |_| {});
        let map = node.shared.map().expect("a map");
        let ids = Vec::from_iter(map.shards()[0].replicas.iter().map(|it| it.node_id));
        let position = |id| ids.iter().position(|it| *it == id).expect("a replica");
        let role_of = |id| match roles[position(id)] {
            Role::Follows(leader @ 1..) => Role::Follows(ids[leader as usize - 1]),
            role => role,
        };
        for each in &mut asked {
            *each = position(ask(&node, role_of).await) as u64 + 1;
        }
        node.stop();
    });
    asked
}

#[test]
fn it_follows_a_hint_and_stays_with_the_leader() {
    assert_eq!(search([Role::Follows(3), Role::Follows(3), Role::Leads]), [1, 3, 3, 3]);
}

#[test]
fn it_passes_paused_and_leaderless_nodes() {
    for obstacle in [Role::Paused, Role::Follows(0)] {
        assert_eq!(search([obstacle, obstacle, Role::Leads]), [1, 2, 3, 3]);
    }
}

#[test]
fn an_outdated_hint_does_not_trap_it() {
    assert_eq!(search([Role::Follows(2), Role::Paused, Role::Leads]), [1, 2, 3, 3]);
}

#[test]
fn it_returns_to_nodes_that_had_no_leader() {
    assert_eq!(search([Role::Follows(0); 3]), [1, 2, 3, 1, 2, 3]);
}
