//! Generates membership changes for the simulation.

use quorate_raft::{Membership, MembershipChange, Replica};

use super::rng::Rng;

/// Gives another role to one or two replicas, and leaves some voters most of the time. `here` are
/// the replicas that the nodes have now; a member may be deleted since.
pub fn draw_change(rng: &mut Rng, members: &Membership, here: &[Replica]) -> MembershipChange {
    let voters = members.voters().count() as u64;
    let known: Vec<_> = members.replicas().filter(|replica| !here.contains(replica)).collect();
    let mut change = MembershipChange::default();
    for _ in 0..rng.between(1, 2) {
        let at = rng.below((here.len() + known.len()) as u64) as usize;
        let replica = *here.get(at).unwrap_or_else(|| &known[at - here.len()]);
        if !members.contains(replica.id) {
            change.add.push(replica);
        } else if !members.is_voter(replica.id) {
            change.promote.push(replica.id);
        } else if voters > rng.between(1, 4) {
            let lists = [&mut change.demote, &mut change.remove];
            lists[rng.below(2) as usize].push(replica.id);
        }
    }
    change
}
