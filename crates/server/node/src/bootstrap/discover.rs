//! Finds or founds the cluster of a node with `--discover`.
//!
//! Such a node runs without an id until it is a member. It then persists the id and starts again,
//! as if it had `--node-id` and `--join`. It waits out every refusal, because an orchestrator would
//! only restart it.

use std::time::Duration;

use quorate_bugs::{CrashPoint, crash_point};
use quorate_config::Config;
use quorate_datadir::{ClusterIdentity, DataDir, Identity, IdentityError, NO_ID};
use quorate_process::Fatal;
use quorate_raft::NodeId;
use quorate_transport::PeerCredentials;
use tokio::time::{Instant, sleep};

use super::founding::{Consent, Founder};
use super::join::{JoinResult, Joiner};
use super::{BootstrapPlan, ask, join_delay};

const ROUND_INTERVAL: Duration = Duration::from_millis(400);

/// How long a founder searches before it consents. It covers the interval at which members ask an
/// absent peer for its map, so that those count too whose addresses the founder lacks.
const SEARCH_TIME: Duration = Duration::from_secs(7);

/// Derives the settings that `--discover` replaces from the data directory.
pub fn configure(config: &mut Config, dir: &DataDir) -> Result<(), Fatal> {
    let record = dir.read_record(NO_ID)?;
    let member = record.and_then(|it| Some((it.node_id, it.formed?, it.joined_epoch)));
    let (node_id, founders) = match member {
        None => (NO_ID, config.expect),
        // A founder needs these addresses until there is a map.
        Some((id, formed, 0)) => (id, formed.members.len()),
        Some((id, ..)) => (id, 0),
    };
    config.node_id = node_id;
    config.join.clone_from(&config.discover);
    config.initial_cluster = (1..).map(NodeId).zip(config.join.clone()).take(founders).collect();
    Ok(())
}

/// Returns once the node has persisted its id. `report` receives each new reason for waiting.
pub async fn run(
    config: &Config,
    identity: &Identity,
    plan: &BootstrapPlan,
    credentials: &PeerCredentials,
    consent: &Consent,
    report: impl Fn(&str),
) -> Result<(), IdentityError> {
    let (started, me, mut reported) = (Instant::now(), identity.incarnation(), String::new());
    let (mut joiner, mut founder) =
        (Joiner::new(config, identity, credentials), Founder::default());
    let (mut reported_at, mut limit) = (started, ask::time_limit(plan));
    let as_founder = |formed: ClusterIdentity| {
        Some((*formed.members.iter().find(|(_, member)| **member == me)?.0, formed, 0))
    };
    let (id, formed, joined_epoch) = loop {
        let joined = joiner.try_join().await;
        if joiner.found.is_some() || identity.has_set_aside() {
            consent.withdraw();
        } else if started.elapsed() >= SEARCH_TIME {
            consent.give();
        }
        // Another founder may have been first.
        if let Some(member) = joiner.found.clone().and_then(as_founder) {
            break member;
        }
        let to_join = match joined {
            JoinResult::Member(formed, map) => {
                crash_point(CrashPoint::NodeAdmitted);
                let own = map.nodes.iter().find(|node| node.incarnation[..] == me.to_bytes());
                break (NodeId(own.expect("the map lists this node").id), formed, map.epoch);
            }
            JoinResult::Wait(why) | JoinResult::Refused(why) => why,
        };
        let caller = consent.caller.lock().take();
        if let Some(address) = caller {
            joiner.learn_from_caller(&address).await;
        }
        let reason = if joiner.found.is_some() {
            format!("not a member, and waiting to join: {to_join}")
        } else if consent.is_withdrawn() {
            format!(
                "waiting to join the existing cluster, which has contacted this node or left data \
                 in aside/; add a member to --discover, or see `kvnode recover --help`: {to_join}"
            )
        } else if config.expect == 0 {
            format!("waiting for a cluster, and founding none without --expect: {to_join}")
        } else {
            let responses = ask::poll_founders(identity, plan, credentials, &mut limit).await;
            match founder.decide(plan, responses).map(as_founder) {
                Ok(Some(member)) => break member,
                Ok(None) => "waiting for the founders to form the cluster".to_owned(),
                Err(why) => format!("waiting to form the cluster: {why}"),
            }
        };
        if reason != reported {
            report(&reason);
            (reported, reported_at) = (reason, Instant::now());
        }
        sleep(join_delay(ROUND_INTERVAL * plan.size_factor(), reported_at.elapsed())).await;
    };
    consent.withdraw();
    report(&format!("{} is n{} of cluster {}", config.name, id.0, formed.cluster_id));
    identity.set_joined(id, formed, joined_epoch)
}
