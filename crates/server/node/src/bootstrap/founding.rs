//! The agreement of the founders in `--discover`.
//!
//! The rule is that of `--initial-cluster`: all must respond alike in two successive rounds. A
//! founder's id is the position of the entry at which its own incarnation responds. In addition,
//! each must consent, so one founder that knows of a cluster stops all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_datadir::ClusterIdentity;
use quorate_proto::ids::Incarnation;
use quorate_proto::raft::v1::AskResponse;
use quorate_raft::NodeId;

use super::{BootstrapPlan, Confirmation};

/// Whether this node agrees to found a cluster. A withdrawal is final.
#[derive(Debug, Default)]
pub struct Consent {
    given: AtomicBool,
    withdrawn: AtomicBool,
    /// The peer address of the member whose request last caused a withdrawal.
    pub(super) caller: parking_lot::Mutex<Option<String>>,
}

impl Consent {
    pub fn give(&self) {
        self.given.store(true, Ordering::SeqCst);
    }

    pub fn withdraw(&self) {
        self.withdrawn.store(true, Ordering::SeqCst);
    }

    pub(super) fn is_withdrawn(&self) -> bool {
        self.withdrawn.load(Ordering::SeqCst)
    }

    pub fn is_given(&self) -> bool {
        self.given.load(Ordering::SeqCst) && !self.is_withdrawn()
    }
}

/// Decides whether the founders agree.
#[derive(Default)]
pub struct Founder(Confirmation);

impl Founder {
    /// Returns the cluster on which the founders agree, or what is missing.
    pub fn decide(
        &mut self,
        plan: &BootstrapPlan,
        responses: BTreeMap<NodeId, Result<AskResponse, String>>,
    ) -> Result<ClusterIdentity, String> {
        let (mut members, mut names, mut missing) = (BTreeMap::new(), BTreeSet::new(), Vec::new());
        for (node, response) in responses {
            match check(plan, response, &mut names) {
                Ok(incarnation) => _ = members.insert(node, incarnation),
                Err(why) => missing.push(format!("{} {why}", plan.initial_cluster[&node])),
            }
        }
        if !missing.is_empty() {
            self.0 = Confirmation::default();
            return Err(missing.join("; "));
        }
        let agreed = ClusterIdentity::new(&plan.cluster_name, members, plan.shards, plan.replicas);
        if !self.0.confirms(Some(&agreed)) {
            return Err("the founders have yet to confirm".to_owned());
        }
        Ok(agreed)
    }
}

/// `names` has those of the earlier entries.
fn check(
    plan: &BootstrapPlan,
    response: Result<AskResponse, String>,
    names: &mut BTreeSet<String>,
) -> Result<Incarnation, String> {
    let response = response.map_err(|why| format!("does not respond ({why})"))?;
    if response.plan_hash != plan.hash() {
        Err(format!("has {}, but this node has {}", response.plan, plan.describe()))
    } else if !names.insert(response.name.clone()) {
        Err(format!("is named {:?}, like an earlier entry (--name)", response.name))
    } else if !response.may_found {
        Err("is looking for an existing cluster".to_owned())
    } else {
        Incarnation::from_bytes(&response.incarnation).ok_or_else(|| "has no incarnation".into())
    }
}

#[cfg(test)]
mod tests {
    use quorate_datadir::NO_ID;

    use super::*;

    #[test]
    fn all_founders_must_consent_alike_in_two_successive_rounds() {
        let entries = (1..=3).map(|id| (NodeId(id), format!("h{id}:1"))).collect();
        let plan = BootstrapPlan::new(NO_ID, "quorate", entries, 8, 3).unwrap();
        let response = |id: u8| AskResponse {
            incarnation: vec![id; 16].into(),
            name: format!("h{id}"),
            plan_hash: plan.hash(),
            may_found: true,
            ..Default::default()
        };
        let mut founder = Founder::default();
        let mut round = |third| {
            let responses = (1..).map(NodeId).zip([Ok(response(1)), Ok(response(2)), third]);
            founder.decide(&plan, responses.collect())
        };
        for (third, why) in [
            (Err("refused".into()), "h3:1 does not respond"),
            (Ok(response(2)), "like an earlier entry"),
            (Ok(response(4)), "yet to confirm"),
            (Ok(AskResponse { may_found: false, ..response(3) }), "an existing cluster"),
            (Ok(AskResponse { plan_hash: 1, ..response(3) }), "--expect 3 (h1:1,h2:1,h3:1)"),
        ] {
            assert!(round(third).unwrap_err().contains(why), "{why}");
            assert!(round(Ok(response(3))).is_err(), "{why}");
            assert_eq!(round(Ok(response(3))).unwrap().members.len(), 3);
        }
    }
}
