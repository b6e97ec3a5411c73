//! Describes slow disks, and what became of the leaders of a node with a slow disk or a cut link.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_proto::duration::std_duration;
use quorate_proto::v1::{MemberStatus, ReplicaRole};

use super::{ClusterView, NodeView, group_names};

impl NodeView {
    /// Returns the node's verdict about itself, which is the one that it acts on.
    fn own_member(&self) -> Option<&MemberStatus> {
        let status = self.status.as_ref().ok()?;
        status.members.iter().find(|it| it.node_id == status.node_id)
    }

    /// Returns how long its syncs take, if its disk is slow.
    pub(super) fn slow_sync(&self) -> Option<Duration> {
        self.own_member()?.slow_sync.as_ref().map(std_duration)
    }

    /// Describes the node's leaderships, if leaders avoid it.
    fn describe_leaders(&self) -> Option<String> {
        self.own_member().filter(|it| it.avoided_by_leaders)?;
        let replicas = self.status.as_ref().ok()?.replicas.iter();
        let led = replicas.filter(|it| it.role() == ReplicaRole::Leader).map(|it| it.shard);
        let led = BTreeSet::from_iter(led);
        Some(if led.is_empty() {
            "leaders have moved to other nodes".to_owned()
        } else {
            format!("it still leads {} (pinned, or no better voter is ready)", group_names(&led))
        })
    }
}

/// Adds a slow disk and the state of its leaderships to the problem of each node.
pub(super) fn add_problems(nodes: &mut [NodeView]) {
    for node in nodes {
        if let Some(millis) = node.slow_sync().map(|it| it.as_millis()) {
            let earlier = node.problem.take().map(|it| it + "; it ").unwrap_or_default();
            node.problem = Some(format!("{earlier}has a slow disk (a sync takes {millis} ms)"));
        }
        if let Some(leaders) = node.describe_leaders() {
            node.problem = node.problem.take().map(|it| format!("{it}; {leaders}"));
        }
    }
}

impl ClusterView {
    /// Describes the nodes that leaders avoid although they show no problem now.
    pub(super) fn unstable_nodes(&self) -> Vec<String> {
        let members = self.nodes.iter().filter(|it| it.problem.is_none());
        let avoided = members.filter_map(NodeView::own_member).filter(|it| it.avoided_by_leaders);
        let text = "recently had a cut link or a slow disk; leaders return once it is stable";
        avoided.map(|it| format!("n{} {text}", it.node_id)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::testing::{healthy_three, map};

    fn avoiding(node_id: u64, sync_ms: Option<u64>) -> ClusterView {
        let slow_sync = sync_ms.map(|it| Duration::from_millis(it).try_into().unwrap());
        let member =
            MemberStatus { node_id, slow_sync, avoided_by_leaders: true, ..Default::default() };
        let mut answers = healthy_three();
        answers[node_id as usize - 1].status.as_mut().unwrap().members.push(member);
        ClusterView::new(answers, Some(map(2)))
    }

    #[test]
    fn a_slow_disk_is_named_with_what_became_of_its_leaders() {
        let problem = avoiding(3, Some(1_500)).overview().problems.remove(0);
        let moved = "n3 (127.0.0.1:7403) has a slow disk (a sync takes 1500 ms); leaders have \
                     moved to other nodes";
        assert_eq!(problem.description, moved);
        assert!(problem.remedy.contains("iostat"));
        assert!(avoiding(2, Some(300)).problems()[0].contains("; it still leads shard 2 (pinned"));
        assert!(avoiding(3, None).problems()[0].starts_with("n3 recently had"));
    }
}
