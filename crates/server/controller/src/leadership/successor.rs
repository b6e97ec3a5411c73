//! Chooses the next leader of a group whose leader is slow or has a faulty link.

use quorate_gossip::Faults;

/// A voter, as the group's leader sees it.
#[derive(Clone, Copy)]
pub(super) struct Voter {
    pub node: u64,
    /// Whether it is the leader or responds to it.
    pub is_active: bool,
    /// Whether it has the committed entries and disk space, and is not draining.
    pub is_ready: bool,
    /// Whether the placement and an operator's transfer allow it to lead.
    pub is_allowed: bool,
}

/// Returns the position of the successor in `voters`, which start with the preferred leader.
/// Different values of `cursor` choose different ones among equals.
pub(super) fn choose(
    voters: &[Voter],
    faults: &Faults,
    overrides_pins: bool,
    cursor: usize,
) -> Option<usize> {
    // An election that needs a slow node may time out, and its winner would commit no faster.
    let is_prompt = |it: &&Voter| it.is_active && !faults.is_slow(it.node);
    if voters.iter().filter(is_prompt).count() * 2 <= voters.len() {
        return None;
    }
    let rank = |at: usize| {
        let Voter { node, is_ready, is_allowed, .. } = voters[at];
        let is_eligible = is_ready && !faults.affects(node) && (is_allowed || overrides_pins);
        is_eligible.then(|| (!is_allowed, faults.avoids(node), at != 0))
    };
    let best = (0..voters.len()).filter_map(rank).min()?;
    let equals = Vec::from_iter((0..voters.len()).filter(|at| rank(*at) == Some(best)));
    Some(equals[cursor % equals.len()])
}

#[cfg(test)]
mod tests {
    use quorate_gossip::Fault::{self, Link, SlowNode};

    use super::*;

    /// Each voter's node id is its position.
    fn voters(count: u64) -> Vec<Voter> {
        let voter = |node| Voter { node, is_active: true, is_ready: true, is_allowed: true };
        (0..count).map(voter).collect()
    }

    fn faults(active: &[Fault], recent: &[Fault]) -> Faults {
        let [active, recent] = [active, recent].map(|it| it.iter().copied().collect());
        Faults { active, recent, ..Faults::default() }
    }

    /// Returns the successors in three turns.
    fn successors(voters: &[Voter], active: &[Fault], recent: &[Fault]) -> Vec<usize> {
        (0..3).filter_map(|cursor| choose(voters, &faults(active, recent), false, cursor)).collect()
    }

    #[test]
    fn leaders_spread_over_the_voters_without_a_fault() {
        assert_eq!(successors(&voters(3), &[Link(0, 1)], &[]), [2, 2, 2]);
        assert_eq!(successors(&voters(5), &[Link(0, 1)], &[]), [2, 3, 4]);
        assert_eq!(successors(&voters(3), &[Link(0, 7)], &[]), [1, 2, 1]);
        assert_eq!(successors(&voters(3), &[SlowNode(1)], &[]), [0, 0, 0], "it is preferred");
        assert!(successors(&voters(3), &[Link(0, 1), Link(2, 7)], &[]).is_empty());
    }

    #[test]
    fn a_voter_with_a_recent_fault_is_the_last_choice() {
        assert_eq!(successors(&voters(3), &[SlowNode(1)], &[SlowNode(0)]), [2, 2, 2]);
        assert_eq!(successors(&voters(3), &[Link(1, 2)], &[Link(0, 1)]), [0, 0, 0]);
    }

    #[test]
    fn a_slow_leader_stays_if_the_majority_needs_it() {
        let mut voters = voters(3);
        voters[1].is_ready = false;
        assert_eq!(successors(&voters, &[SlowNode(0)], &[]), [2, 2, 2]);
        voters[1].is_active = false;
        assert!(successors(&voters, &[SlowNode(0)], &[]).is_empty());
    }

    #[test]
    fn a_pin_is_overridden_only_on_request_and_as_a_last_resort() {
        let (mut voters, faults) = (voters(3), faults(&[SlowNode(0)], &[]));
        voters[1].is_allowed = false;
        assert_eq!([false, true].map(|it| choose(&voters, &faults, it, 0)), [Some(2); 2]);
        voters[2].is_allowed = false;
        assert_eq!([false, true].map(|it| choose(&voters, &faults, it, 0)), [None, Some(1)]);
    }
}
