//! The state of balancing in the cluster map.

use quorate_proto::v1::ClusterMap;

/// Starts a balancing round, unless balancing is off.
pub fn rebalance(map: &mut ClusterMap) {
    let policy = map.policy.get_or_insert_default();
    policy.balancing |= !policy.balance_off;
}

/// Returns whether the operator has turned balancing off.
pub(crate) fn is_balance_off(map: &ClusterMap) -> bool {
    map.policy.as_ref().is_some_and(|policy| policy.balance_off)
}
