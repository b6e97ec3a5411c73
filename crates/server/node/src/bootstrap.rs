//! Bootstraps a new cluster or joins an existing one.
//!
//! A new node polls every peer in `--initial-cluster` and acts on their responses:
//!
//! | Responses | Action |
//! |---|---|
//! | All are new with the same plan, in two rounds with equal incarnations | Persist and start |
//! | A peer is unreachable or has another plan | Retry |
//! | A member has recorded this incarnation | Persist its member list and start |
//! | A member has not | Join if the node id is vacant, otherwise exit with code 10 |
//!
//! **All** peers must respond, because a majority could not tell a new node from a wiped one. The
//! second round covers a peer that bootstraps, is wiped and responds again while other responses
//! are still in flight.
//!
//! Two clusters cannot both form. Each data directory persists one member list and takes part only
//! in that cluster. Quorums of two lists over the same node ids share a node id, which must then
//! have two incarnations. The second is younger than the first cluster, whose members all reject
//! it.
//!
//! In a large cluster only the first member polls all. The others poll it and one more peer, until
//! either is a member. The rules are the same, because a peer that is not polled counts as
//! unreachable, but a round of the cluster costs O(n) handshakes instead of O(n²).
//!
//! A node with `--discover` has no id at first; see [`discover`].

mod ask;
mod decide;
pub mod discover;
pub mod founding;
mod join;
pub mod locate;
mod resolve;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_bugs::crash_point;
use quorate_config::Config;
use quorate_datadir::{ClusterIdentity, Identity, IdentityError, NO_ID};
use quorate_process::Fatal;
use quorate_proto::v1::ClusterMap;
use quorate_raft::NodeId;
use quorate_transport::PeerCredentials;
use quorate_util::time_limit::TimeLimit;
use rand::seq::IteratorRandom;
use tokio::time::Instant;

pub use ask::BootstrapResponder;
pub use decide::{AwaitedPeer, BootstrapDecision, PeerState, decide};
pub use founding::Consent;

/// Interval at which a waiting node logs what it is waiting for.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which a node reports that its storage did not open.
const FAILED_INTERVAL: Duration = Duration::from_secs(2);

/// Delay between polling rounds. Bootstrap scales it by the cluster size and adds jitter.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// The longest delay of a node that has been waiting to join for a while.
const JOIN_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// The largest cluster in which every member polls all others.
const ALL_POLL_MAX: usize = 8;

/// Returns the delay before the next attempt to join. It adds at most a tenth to a long wait.
fn join_delay(least: Duration, waited: Duration) -> Duration {
    (waited / 10).min(JOIN_INTERVAL_MAX).max(least)
}

/// The bootstrap settings, which must be equal on all initial members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootstrapPlan {
    me: NodeId,
    cluster_name: String,
    initial_cluster: BTreeMap<NodeId, String>,
    shards: u32,
    replicas: u32,
    /// Whether `shards` and `replicas` were set explicitly. A differing default causes no warning.
    given: (bool, bool),
}

impl BootstrapPlan {
    /// Creates the plan of node `me`.
    ///
    /// # Errors
    /// `me` is not an initial member, or two members have the same address.
    pub fn new(
        me: NodeId,
        cluster_name: &str,
        initial_cluster: BTreeMap<NodeId, String>,
        shards: u32,
        replicas: u32,
    ) -> Result<Self, String> {
        if me != NO_ID && !initial_cluster.contains_key(&me) {
            return Err(format!(
                "--initial-cluster does not name node {}; it must list every initial member, \
                 including this one",
                me.0
            ));
        }
        let mut by_address = BTreeMap::new();
        for (node, address) in &initial_cluster {
            if let Some(other) = by_address.insert(address, node) {
                return Err(format!(
                    "--initial-cluster gives {address} to node {} and to node {}",
                    other.0, node.0
                ));
            }
        }
        let cluster_name = cluster_name.to_owned();
        Ok(Self { me, cluster_name, initial_cluster, shards, replicas, given: (true, true) })
    }

    /// Creates the plan from the node's settings.
    ///
    /// # Errors
    /// [`Fatal::Usage`] if [`Self::new`] fails.
    pub fn from_config(config: &Config) -> Result<Self, Fatal> {
        let initial = config.initial_cluster.iter().map(|(node, at)| (*node, at.to_string()));
        let (initial, name) = (initial.collect(), &config.cluster_name);
        let me = if config.discovers() { NO_ID } else { config.node_id };
        Self::new(me, name, initial, config.shards, config.replicas)
            .map(|plan| plan.with_given(config.shards_given, config.replicas_given))
            .map_err(Fatal::Usage)
    }

    /// Records whether `shards` and `replicas` were set explicitly.
    #[must_use]
    pub fn with_given(self, shards: bool, replicas: bool) -> Self {
        Self { given: (shards, replicas), ..self }
    }

    /// Returns the hash that nodes compare. It covers the cluster name, initial members, shard
    /// count and replica count.
    pub fn hash(&self) -> u64 {
        let mut text = Vec::from(&b"quorate plan 1\0"[..]);
        let mut put = |bytes: &[u8]| {
            text.extend_from_slice(&(bytes.len() as u64).to_be_bytes());
            text.extend_from_slice(bytes);
        };
        put(self.cluster_name.as_bytes());
        for (node, address) in &self.initial_cluster {
            put(&node.0.to_be_bytes());
            put(address.as_bytes());
        }
        put(&self.shards.to_be_bytes());
        put(&self.replicas.to_be_bytes());
        xxhash_rust::xxh3::xxh3_64(&text)
    }

    /// Formats the plan as command-line flags.
    pub fn describe(&self) -> String {
        let members = if self.me == NO_ID {
            let nodes = Vec::from_iter(self.initial_cluster.values().cloned());
            format!("--expect {} ({})", nodes.len(), nodes.join(","))
        } else {
            let nodes = self.initial_cluster.iter().map(|(node, at)| format!("{}={at}", node.0));
            format!("--initial-cluster {}", Vec::from_iter(nodes).join(","))
        };
        format!(
            "--cluster-name {} {members} --shards {} --replicas {}",
            self.cluster_name, self.shards, self.replicas
        )
    }

    /// Returns the factor by which polling slows for a cluster of this size.
    fn size_factor(&self) -> u32 {
        self.initial_cluster.len().div_ceil(5).max(1) as u32
    }

    /// Compares the plan with an existing cluster. Returns a warning for each ignored flag.
    ///
    /// # Errors
    /// [`IdentityError::Mismatch`] if the cluster name differs.
    fn check_formed(&self, formed: &ClusterIdentity) -> Result<Vec<String>, IdentityError> {
        if self.cluster_name != formed.cluster_name {
            return Err(IdentityError::Mismatch(format!(
                "this directory belongs to cluster {}, but this node was started with \
                 --cluster-name {}",
                formed.cluster_name, self.cluster_name
            )));
        }
        let mut warnings = Vec::new();
        let compared = [
            ("--shards", self.given.0, self.shards, formed.shards),
            ("--replicas", self.given.1, self.replicas, formed.replicas),
        ];
        for (flag, was_given, given, kept) in compared {
            if was_given && given != kept {
                warnings
                    .push(format!("{flag} {given} is ignored: the cluster was formed with {kept}"));
            }
        }
        Ok(warnings)
    }
}

/// A permanent failure to bootstrap or join. Converts to [`Fatal`].
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// The flags or the peers contradict this directory.
    #[error("{0}")]
    Refused(String),
    /// `IDENTITY` could not be written or belongs to another cluster.
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

impl From<BootstrapError> for Fatal {
    fn from(error: BootstrapError) -> Self {
        match error {
            BootstrapError::Refused(message) => Self::Identity(message),
            BootstrapError::Identity(error) => error.into(),
        }
    }
}

/// Makes this node a member by bootstrapping or joining. Returns the cluster's identity and, if the
/// node has just joined, the map.
pub async fn form_or_join(
    config: &Config,
    identity: &Arc<Identity>,
    plan: &BootstrapPlan,
    credentials: &PeerCredentials,
    mut report: impl FnMut(&str),
) -> Result<(ClusterIdentity, Option<ClusterMap>), BootstrapError> {
    let mut joiner = join::Joiner::new(config, identity, credentials);
    if config.join.is_empty() || identity.formed().is_some() {
        match run(identity, plan, credentials, &mut report).await {
            Err(BootstrapError::Refused(_)) if joiner.is_expected().await => {}
            formed => return Ok((formed?, None)),
        }
    }
    let (started, mut reported_at) = (Instant::now(), Instant::now());
    loop {
        match joiner.try_join().await {
            join::JoinResult::Member(formed, map) => {
                crash_point(quorate_bugs::CrashPoint::NodeAdmitted);
                identity.set_joined(identity.node_id(), formed.clone(), map.epoch)?;
                crash_point(quorate_bugs::CrashPoint::NodeJoined);
                return Ok((formed, Some(*map)));
            }
            join::JoinResult::Refused(message) => return Err(BootstrapError::Refused(message)),
            join::JoinResult::Wait(why) if reported_at.elapsed() >= REPORT_INTERVAL => {
                reported_at = Instant::now();
                report(&format!("waiting to join the cluster: {why}"));
            }
            join::JoinResult::Wait(_) => {}
        }
        tokio::time::sleep(join_delay(ROUND_INTERVAL, started.elapsed())).await;
    }
}

/// After storage failed to open, waits until the cluster no longer needs this directory. That
/// requires a majority of every group elsewhere, so if all nodes fail, all keep their data.
pub async fn wait_until_replaced(
    config: &Config,
    identity: &Identity,
    credentials: &PeerCredentials,
) {
    let mut joiner = join::Joiner::new(config, identity, credentials);
    let mut last_logged = String::new();
    while let Err(reason) = joiner.report_failure(identity).await {
        if reason != last_logged {
            tracing::warn!(why = reason, "storage: not yet set aside");
            last_logged = reason;
        }
        tokio::time::sleep(FAILED_INTERVAL).await;
    }
}

/// Bootstraps the cluster, or returns at once if this directory is already a member. `report`
/// receives progress messages and warnings.
///
/// The caller must already be serving [`BootstrapResponder`], or the peers wait forever. The future
/// is cancel-safe.
pub async fn run(
    identity: &Arc<Identity>,
    plan: &BootstrapPlan,
    credentials: &PeerCredentials,
    mut report: impl FnMut(&str),
) -> Result<ClusterIdentity, BootstrapError> {
    let mut formation = Bootstrapper::new(Arc::clone(identity), plan.clone(), credentials.clone());
    let started = Instant::now();
    let mut reported_at: Option<Instant> = None;
    loop {
        if let Some(formed) = identity.formed() {
            for warning in plan.check_formed(&formed)? {
                report(&warning);
            }
            return Ok(formed);
        }
        match formation.round().await {
            RoundResult::Settled(agreed) => {
                identity.set_formed(agreed)?;
                continue;
            }
            RoundResult::Again => continue,
            RoundResult::Refused(message) => return Err(BootstrapError::Refused(message)),
            RoundResult::Wait(waiting) => {
                // Stay quiet for the first second, since nodes never start at exactly the same
                // time.
                let due =
                    reported_at.map_or(started + Duration::from_secs(1), |at| at + REPORT_INTERVAL);
                if Instant::now() >= due {
                    reported_at = Some(Instant::now());
                    let nodes: Vec<String> = waiting.iter().map(ToString::to_string).collect();
                    report(&format!("waiting to form the cluster: {}", nodes.join("; ")));
                }
            }
        }
        let interval = ROUND_INTERVAL * plan.size_factor();
        tokio::time::sleep(interval.mul_f64(1.0 + rand::random::<f64>() / 2.0)).await;
    }
}

/// The result of one polling round.
#[derive(Debug)]
enum RoundResult {
    /// Persist this and start.
    Settled(ClusterIdentity),
    /// The result needs a confirming round; poll again immediately.
    Again,
    Wait(Vec<AwaitedPeer>),
    Refused(String),
}

/// Requires two successive rounds to agree on a cluster.
#[derive(Default)]
struct Confirmation(Option<ClusterIdentity>);

impl Confirmation {
    /// Records what a round agreed on, and returns whether the previous one agreed on the same.
    fn confirms(&mut self, agreed: Option<&ClusterIdentity>) -> bool {
        let previous = std::mem::replace(&mut self.0, agreed.cloned());
        previous.is_some() && previous == self.0
    }
}

/// The polling state of a node that is not yet a member.
struct Bootstrapper {
    identity: Arc<Identity>,
    plan: BootstrapPlan,
    credentials: PeerCredentials,
    confirmation: Confirmation,
    limit: TimeLimit,
}

impl Bootstrapper {
    fn new(identity: Arc<Identity>, plan: BootstrapPlan, credentials: PeerCredentials) -> Self {
        let limit = ask::time_limit(&plan);
        Self { identity, plan, credentials, confirmation: Confirmation::default(), limit }
    }

    /// Polls the peers once.
    async fn round(&mut self) -> RoundResult {
        let sample = self.sample();
        let is_polled = |node| sample.is_none_or(|sample| sample.contains(&node));
        let responses =
            ask::ask_all(&self.identity, &self.plan, &self.credentials, &mut self.limit, is_polled)
                .await;
        let mut result = self.settle(&responses);
        if let (RoundResult::Wait(waiting), Some([first, _])) = (&mut result, sample) {
            waiting.retain(|peer| is_polled(peer.node));
            if waiting.is_empty() {
                let why = "it forms the cluster, and its log names the missing nodes".to_owned();
                waiting.push(AwaitedPeer { node: first, why });
            }
        }
        result
    }

    /// Returns the first member and a random one, or `None` if this node polls all.
    fn sample(&self) -> Option<[NodeId; 2]> {
        let (members, me) = (&self.plan.initial_cluster, self.plan.me);
        let mut nodes = members.keys().copied();
        let first = nodes.next().filter(|first| *first != me && members.len() > ALL_POLL_MAX)?;
        Some([first, nodes.filter(|node| *node != me).choose(&mut rand::rng())?])
    }

    fn settle(&mut self, responses: &BTreeMap<NodeId, PeerState>) -> RoundResult {
        let decision = decide(self.identity.incarnation(), &self.plan, responses);
        let agreed = match &decision {
            BootstrapDecision::Form(agreed) => Some(agreed),
            _ => None,
        };
        let is_final = self.confirmation.confirms(agreed) || self.plan.initial_cluster.len() == 1;
        match decision {
            BootstrapDecision::Form(agreed) if is_final => RoundResult::Settled(agreed),
            BootstrapDecision::Form(_) => RoundResult::Again,
            BootstrapDecision::Join(agreed) => RoundResult::Settled(agreed),
            BootstrapDecision::Wait(waiting) => RoundResult::Wait(waiting),
            BootstrapDecision::Refuse(message) => RoundResult::Refused(message),
        }
    }
}
