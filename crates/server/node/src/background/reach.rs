//! Decides whether this node is cut off from groups that other nodes can serve.
//!
//! A node cannot tell stopped peers from a partition. On the larger side it assumes that they have
//! stopped, so that a shard without a majority takes no node out of its load balancer. On the
//! smaller side it assumes that they serve.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_proto::map::voters;
use quorate_proto::v1::MapReplica;
use quorate_raft::NodeId;
use quorate_router::node_context::NodeContext;
use quorate_router::peers::{Contact, contact};
use quorate_service::health::Health;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The failed checks in a row that a reconnect or a refuted suspicion may cause.
const FAILURES_TOLERATED: u32 = 8;

/// Reports to `health` until the node stops.
pub async fn run(node_ctx: Arc<NodeContext>, health: Health) {
    let mut tolerated = 0;
    loop {
        if let Some(map) = node_ctx.map.get() {
            let groups = Vec::from_iter(map.proto().groups());
            match check(&groups, |node| contact(&node_ctx, NodeId(node))) {
                Ok(()) => {
                    tolerated = FAILURES_TOLERATED;
                    health.set_reach(Ok(()));
                }
                Err(_) if tolerated > 0 => tolerated -= 1,
                Err(why) => health.set_reach(Err(why)),
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// `groups` begins with the meta group.
fn check(groups: &[(u64, &[MapReplica])], contact: impl Fn(u64) -> Contact) -> Result<(), String> {
    let mut nodes = BTreeMap::new();
    for voter in groups.iter().flat_map(|(_, replicas)| voters(replicas)) {
        nodes.entry(voter.node_id).or_insert_with(|| contact(voter.node_id));
    }
    let is_unlinked = |node: &&u64| matches!(nodes[*node], Contact::Indirect | Contact::Lost);
    let unlinked: Vec<_> = nodes.keys().filter(is_unlinked).map(|it| format!("n{it}")).collect();
    if unlinked.is_empty() {
        return Ok(());
    }
    let count = |replicas: &[MapReplica], kind: Contact| {
        voters(replicas).filter(|it| nodes[&it.node_id] == kind).count()
    };
    let has_majority = |it: &[MapReplica]| count(it, Contact::Lost) * 2 < voters(it).count();
    let lost = nodes.values().filter(|it| **it == Contact::Lost).count();
    // The meta group breaks a tie.
    let is_on_smaller_side = lost * 2 + usize::from(!has_majority(groups[0].1)) > nodes.len();
    let cut_off = groups.iter().filter(|(_, replicas)| match has_majority(replicas) {
        // Any other voter can pass a request on.
        true => count(replicas, Contact::Direct) == 0 && count(replicas, Contact::Indirect) > 0,
        false => is_on_smaller_side,
    });
    match cut_off.count() {
        0 => Ok(()),
        count => Err(format!(
            "cut off from {count} of {} groups; no working link to {}",
            groups.len(),
            unlinked.join(", ")
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks node 1.
    fn verdict(groups: &[&[u64]], indirect: &[u64], lost: &[u64]) -> Result<(), String> {
        let replica = |&node_id: &u64| MapReplica { node_id, ..Default::default() };
        let groups: Vec<Vec<_>> =
            groups.iter().map(|it| it.iter().map(replica).collect()).collect();
        check(&Vec::from_iter((0..).zip(groups.iter().map(Vec::as_slice))), |node| match node {
            1 => Contact::Itself,
            _ if indirect.contains(&node) => Contact::Indirect,
            _ if lost.contains(&node) => Contact::Lost,
            _ => Contact::Direct,
        })
    }

    #[test]
    fn a_node_fails_only_for_groups_that_others_may_serve() {
        let five: &[&[u64]] = &[&[1, 2, 3, 4, 5], &[1, 2, 3], &[3, 4, 5], &[1, 4, 5]];
        assert_eq!(verdict(five, &[4], &[]), Ok(()), "one cut link");
        assert_eq!(verdict(five, &[3, 4], &[]), Ok(()), "n2 and n5 pass requests on");
        assert_eq!(verdict(five, &[], &[4, 5]), Ok(()), "no node serves two of the shards");
        let why = verdict(five, &[4, 5], &[]).unwrap_err();
        assert_eq!(why, "cut off from 1 of 4 groups; no working link to n4, n5");
        assert!(verdict(five, &[], &[3, 4, 5]).is_err(), "the smaller side");
        assert!(verdict(&[&[1, 2, 3], &[2]], &[2], &[]).is_err(), "n3 reaches the only copy");
    }

    #[test]
    fn the_side_with_the_meta_group_wins_a_tie() {
        let four: &[&[u64]] = &[&[1, 2, 3], &[2, 3, 4]];
        assert_eq!(verdict(four, &[], &[3, 4]), Ok(()));
        assert!(verdict(four, &[], &[2, 3]).is_err());
        assert_eq!(verdict(&[&[1], &[1]], &[], &[2]), Ok(()));
        assert!(verdict(&[&[2], &[2]], &[], &[2]).is_err());
    }
}
