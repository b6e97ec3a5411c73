//! Executes a plan: injects its faults, then checks recovery.

use quorate_bugs::Bugs;
use quorate_raft::Config;

use super::cluster::Cluster;
use super::plan::{Action, Plan};
use super::recovery::serve_again;
use super::situations::{Situation, Tally};
use super::weather::Weather;

/// What became of a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// Equal for equal runs.
    pub fingerprint: u64,
    /// The simulated time, in ticks.
    pub ticks: u64,
    pub tally: Tally,
}

/// Simulates a plan, with a mistake in the core or with none.
///
/// # Panics
/// When a safety property does not hold, or the cluster does not serve again in time.
#[allow(deprecated, reason = "selects the seeded bug")]
pub fn play(plan: &Plan, bugs: Bugs) -> Outcome {
    let mut world = plan.world();
    world.config.bugs = bugs;
    let config = world.config.clone();
    let mut cluster = Cluster::new(plan.seed, world, Weather { overtaking: true, ..Weather::FAIR });
    let begun = cluster.now;
    inject_faults(&mut cluster, plan);
    cluster.heal();
    serve_again(&mut cluster, &config);
    lose_leader_at_rest(&mut cluster, &config);
    let ticks = cluster.now - begun;
    Outcome { fingerprint: cluster.fingerprint(), ticks, tally: cluster.tally }
}

/// Runs the ticks of a plan, and leaves its last faults in effect.
pub fn inject_faults(cluster: &mut Cluster, plan: &Plan) {
    for tick in 0..plan.ticks {
        for action in plan.at(tick) {
            act(cluster, action);
        }
        // Two that believe to lead: one of them must not answer.
        let leaders = cluster.leaders();
        if leaders.len() > 1 {
            cluster.tally.add(Situation::TwoLeaders, 1);
            leaders.into_iter().for_each(|leader| cluster.read(leader));
        }
        cluster.tick();
    }
}

/// If the group rests when it has nothing to do: then its leader is lost, and the others have to
/// notice and to serve without it.
fn lose_leader_at_rest(cluster: &mut Cluster, config: &Config) {
    let Some(rest_after) = config.rest_after.filter(|_| cluster.can_lose_one()) else { return };
    let rests = |cluster: &Cluster| cluster.leader().is_some_and(|leader| cluster.rests(leader));
    let late = cluster.now + rest_after.0 + 10 * config.election_max.0;
    while !rests(cluster) {
        assert!(cluster.now < late, "a group without work does not rest: {}", cluster.describe());
        cluster.tick();
    }
    cluster.leader().into_iter().for_each(|leader| cluster.crash(leader));
    serve_again(cluster, config);
}

fn act(cluster: &mut Cluster, action: Action) {
    let size = cluster.size();
    let at = |node: u64| node as usize % size;
    let leader = cluster.leader();
    match action {
        Action::Propose { bytes } => {
            for leader in cluster.leaders() {
                cluster.propose(leader, bytes as usize);
            }
        }
        Action::Read { node } => cluster.read(at(node)),
        Action::Checkpoint { node } => cluster.checkpoint(at(node)),
        Action::ForceTransfer { node } => {
            leader.into_iter().for_each(|leader| cluster.force_transfer(leader, at(node)));
        }
        Action::Transfer { node } => {
            leader.into_iter().for_each(|leader| cluster.transfer(leader, at(node)));
        }
        Action::ChangeMembers { draw } => cluster.change_members(draw),
        Action::Retire { node } => cluster.retire(at(node)),
        Action::Crash { node } => cluster.crash(at(node)),
        Action::CrashLeader {} => leader.into_iter().for_each(|leader| cluster.crash(leader)),
        Action::StartAll {} => (0..size).for_each(|node| cluster.start(node)),
        Action::Restart { node } => cluster.restart(at(node)),
        Action::Pause { node, ticks } => cluster.pause(at(node), ticks),
        Action::RestartFollowers {} => {
            let others = (0..size).filter(|node| Some(*node) != leader);
            others.for_each(|node| cluster.restart(node));
        }
        Action::HintElection { node } => cluster.election_timeout(at(node)),
        Action::DiskGoesBack { node } => cluster.disk_goes_back(at(node)),
        Action::SlowDisk { node, ticks } => cluster.slow_disk(at(node), ticks),
        Action::Cut { from, to } => cluster.cut_where(|a, b| (a, b) == (at(from), at(to))),
        Action::Split { sides } => cluster.split(|node| sides >> node & 1 == 1),
        Action::Isolate { hurry } => {
            let Some(leader) = leader else { return };
            cluster.split(|node| node == leader);
            cluster.hurried_until = cluster.now + hurry;
        }
        Action::Ring {} => cluster.cut_where(|a, b| ![1, size - 1].contains(&a.abs_diff(b))),
        Action::Bridge { node } => {
            let (bridge, half) = (at(node), size / 2);
            cluster.cut_where(|a, b| a != bridge && b != bridge && (a < half) != (b < half));
        }
        Action::Reconnect {} => cluster.reconnect(),
        Action::Loss { per_mille } => cluster.weather.loss = per_mille,
        Action::Doubled { per_mille } => cluster.weather.doubled = per_mille,
        Action::Delay { ticks } => cluster.weather.delay = ticks,
        Action::Bandwidth { bytes } => cluster.weather.bandwidth = bytes,
        Action::Largest { bytes } => cluster.weather.largest = bytes,
        Action::Stray { per_mille } => cluster.weather.stray = per_mille,
        Action::Damaged { per_mille } => cluster.weather.damaged = per_mille,
        Action::DiskTime { ticks } => cluster.weather.disk = ticks,
        Action::ReportTime { ticks } => cluster.weather.report = ticks,
        Action::ApplyTime { ticks } => cluster.weather.apply = ticks,
        Action::CrashAfterInstall { per_mille } => cluster.weather.install_crash = per_mille,
    }
}
