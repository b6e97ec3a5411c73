//! Describes slow nodes and links, and what became of their leaders.

use std::collections::BTreeSet;

use quorate_proto::duration::std_duration;
use quorate_proto::v1::{MemberStatus, ReplicaRole, SlowCause};

use super::{ClusterView, NodeView, group_names, node_names};

impl NodeView {
    /// Returns the node's verdict about itself, which is the one that it acts on.
    fn own_member(&self) -> Option<&MemberStatus> {
        let status = self.status.as_ref().ok()?;
        status.members.iter().find(|it| it.node_id == status.node_id)
    }

    /// Returns why the node is slow. An older release reports only slow syncs.
    pub(super) fn slow_cause(&self) -> SlowCause {
        let cause = |it: &MemberStatus| it.slow_sync.map_or(it.slow_cause(), |_| SlowCause::Syncs);
        self.own_member().map(cause).unwrap_or_default()
    }

    /// Describes how the node is slow, or else a link that is faulty without being closed.
    fn describe_slowness(&self) -> Option<String> {
        let member = self.own_member()?;
        let finding = match self.slow_cause() {
            SlowCause::Syncs => {
                let took = member.slow_sync.as_ref().map(|it| std_duration(it).as_millis());
                let took = took.map(|millis| format!(" (a sync takes {millis} ms)"));
                return Some(format!("has a slow disk{}", took.unwrap_or_default()));
            }
            SlowCause::Backlog => "it applies entries or reads its disk too slowly",
            SlowCause::Stalls => "its process is paused or short of CPU time",
            SlowCause::Messages => "its messages are late or lost",
            SlowCause::Unspecified if self.problem.is_none() && !member.faulty_links.is_empty() => {
                return Some(format!("has a slow link to {}", node_names(&member.faulty_links)));
            }
            SlowCause::Unspecified => return None,
        };
        Some(format!("is much slower than the other nodes ({finding})"))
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

/// Adds its slowness and the state of its leaderships to the problem of each node.
pub(super) fn add_problems(nodes: &mut [NodeView]) {
    for node in nodes {
        if let Some(slowness) = node.describe_slowness() {
            let earlier = node.problem.take().map(|it| it + "; it ").unwrap_or_default();
            node.problem = Some(earlier + &slowness);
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
        let text = "recently had a cut link or was slow; leaders return once it is stable";
        avoided.map(|it| format!("n{} {text}", it.node_id)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::view::testing::{healthy_three, map};

    fn avoiding(node_id: u64, sync_ms: Option<u64>) -> ClusterView {
        let slow_sync = sync_ms.map(|it| Duration::from_millis(it).try_into().unwrap());
        reporting(MemberStatus { node_id, slow_sync, ..Default::default() })
    }

    fn reporting(member: MemberStatus) -> ClusterView {
        let mut answers = healthy_three();
        let status = answers[member.node_id as usize - 1].status.as_mut().unwrap();
        status.members.push(MemberStatus { avoided_by_leaders: true, ..member });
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

    #[test]
    fn every_cause_and_a_slow_link_are_named_with_a_remedy() {
        for (cause, faulty_links, said, remedy) in [
            (SlowCause::Backlog, vec![], "reads its disk too slowly)", "iostat"),
            (SlowCause::Stalls, vec![], "short of CPU time)", "CPU limit"),
            (SlowCause::Messages, vec![], "late or lost)", "MTU"),
            (SlowCause::Unspecified, vec![1], "has a slow link to n1", "firewalls"),
        ] {
            let slow_cause = cause.into();
            let member =
                MemberStatus { node_id: 3, slow_cause, faulty_links, ..Default::default() };
            let problem = reporting(member).overview().problems.remove(0);
            assert!(problem.description.contains(&format!("{said}; leaders have")), "{problem:?}");
            assert!(problem.remedy.contains(remedy), "{problem:?}");
        }
    }
}
