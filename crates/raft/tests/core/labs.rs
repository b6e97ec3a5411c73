//! Labs 3A to 3D of MIT's distributed systems course (6.5840), under their original test names and
//! in virtual time. Only the scenarios are here; the simulator's oracle checks safety at each step.

use quorate_raft::{Config, Index, LogId};

use crate::sim::cluster::Cluster;
use crate::sim::situations::Situation;
use crate::sim::weather::Weather;
use crate::sim::world::World;

/// The longest time that servers may take to agree: ten seconds.
const PATIENCE: u64 = 1_000;

/// An unreliable network: a tenth of the messages is lost, and others come late.
const UNRELIABLE: Weather = Weather { loss: 100, delay: 3, overtaking: true, ..Weather::FAIR };
/// The same with messages that come up to four seconds late.
const REORDERING: Weather = Weather { stray: 600, ..UNRELIABLE };

struct Lab {
    cluster: Cluster,
    connected: Vec<bool>,
}

impl Lab {
    fn new(servers: u64, weather: Weather) -> Self {
        // A follower that lacks more than a few entries gets a snapshot.
        let config = Config { retain_entries: 5, receiver_retain_entries: 5, ..Config::default() };
        let cluster = Cluster::new(servers, World::of_voters(servers, config), weather);
        Self { cluster, connected: vec![true; servers as usize] }
    }

    fn servers(&self) -> usize {
        self.connected.len()
    }

    fn run(&mut self, ticks: u64) {
        (0..ticks).for_each(|_| self.cluster.tick());
    }

    /// Connects these servers with each other, and the rest with none.
    fn connect(&mut self, servers: &[usize]) {
        self.connected = (0..self.servers()).map(|server| servers.contains(&server)).collect();
        self.cluster.reconnect();
        let connected = &self.connected;
        self.cluster.cut_where(|from, to| !(connected[from] && connected[to]));
    }

    fn connect_all(&mut self) {
        let all: Vec<_> = (0..self.servers()).collect();
        self.connect(&all);
    }

    fn disconnect(&mut self, server: usize) {
        let rest = (0..self.servers()).filter(|other| *other != server && self.connected[*other]);
        let rest: Vec<_> = rest.collect();
        self.connect(&rest);
    }

    /// The newest leader among the connected servers; waits for one.
    fn leader(&mut self) -> usize {
        for _ in 0..PATIENCE {
            let leaders = self.cluster.leaders().into_iter().filter(|one| self.connected[*one]);
            if let Some(leader) = leaders.max_by_key(|one| self.cluster.term(*one)) {
                return leader;
            }
            self.cluster.tick();
        }
        panic!("no leader: {}", self.cluster.describe());
    }

    fn applied(&self, entry: LogId) -> usize {
        let holds = |server: &usize| {
            !self.cluster.is_down(*server)
                && self.cluster.position(*server) >= entry.index
                && self.cluster.entry(*server, entry.index).is_none_or(|id| id == entry)
        };
        (0..self.servers()).filter(holds).count()
    }

    /// Proposes, again if that is lost, until this many servers have applied it.
    fn agree(&mut self, expected: usize) -> Index {
        let end = self.cluster.now + PATIENCE;
        while self.cluster.now < end {
            let leader = self.leader();
            let Some(index) = self.cluster.propose(leader, 8) else {
                self.run(5);
                continue;
            };
            let entry = self.cluster.entry(leader, index).expect("it is in its leader's log");
            for _ in 0..200 {
                if self.applied(entry) >= expected {
                    return index;
                }
                self.cluster.tick();
            }
        }
        panic!("{expected} servers never agreed: {}", self.cluster.describe());
    }

    /// The last entry that any server has applied.
    fn committed(&self) -> Index {
        (0..self.servers()).map(|server| self.cluster.position(server)).max().unwrap_or_default()
    }

    /// A number below `end`.
    fn below(&mut self, end: usize) -> usize {
        self.cluster.rng.below(end as u64) as usize
    }
}

// --- 3A: leader election ---------------------------------------------------------------------

#[test]
fn test_initial_election() {
    let mut lab = Lab::new(3, Weather::FAIR);
    let leader = lab.leader();
    lab.run(50);
    let term = lab.cluster.term(leader);
    assert!((0..3).all(|server| lab.cluster.term(server) == term));
    lab.run(200);
    assert_eq!((lab.leader(), lab.cluster.term(leader)), (leader, term), "nothing failed");
}

#[test]
fn test_re_election() {
    let mut lab = Lab::new(3, Weather::FAIR);
    let first = lab.leader();
    lab.disconnect(first);
    let second = lab.leader();
    assert_ne!(first, second);
    lab.connect_all();
    lab.run(200);
    assert_eq!(lab.leader(), second, "the old leader does not disturb the new one");
    let other = (0..3).find(|server| *server != second && *server != first).expect("a third");
    lab.connect(&[other]);
    lab.run(300);
    let leads = lab.cluster.leaders().contains(&other);
    assert!(!leads, "one of three leads nothing");
    lab.connect(&[other, second]);
    lab.leader();
    lab.connect_all();
    lab.leader();
}

#[test]
fn test_many_elections() {
    let mut lab = Lab::new(7, Weather::FAIR);
    for _ in 0..10 {
        let lost: Vec<_> = (0..3).map(|_| lab.below(7)).collect();
        let rest: Vec<_> = (0..7).filter(|server| !lost.contains(server)).collect();
        lab.connect(&rest);
        lab.run(150);
        lab.leader();
    }
    lab.connect_all();
    lab.leader();
}

// --- 3B: log ---------------------------------------------------------------------------------

#[test]
fn test_basic_agree() {
    let mut lab = Lab::new(3, Weather::FAIR);
    lab.leader();
    lab.run(50);
    let first = lab.committed();
    for after in 1..=3 {
        assert_eq!(lab.agree(3), Index(first.0 + after), "nothing else is committed between");
    }
}

/// Each command is sent to each follower once.
#[test]
fn test_rpc_bytes() {
    let mut lab = Lab::new(3, Weather::FAIR);
    lab.agree(3);
    let before = lab.cluster.traffic.payload_bytes;
    let leader = lab.leader();
    for _ in 0..10 {
        lab.cluster.propose(leader, 5_000).expect("it leads");
        lab.run(20);
    }
    let sent = lab.cluster.traffic.payload_bytes - before;
    assert!(sent < 2 * 10 * 5_008 + 1_000, "{sent} bytes for two followers");
}

#[test]
fn test_follower_failure() {
    let mut lab = Lab::new(3, Weather::FAIR);
    lab.agree(3);
    let leader = lab.leader();
    lab.disconnect((leader + 1) % 3);
    lab.agree(2);
    lab.agree(2);
    lab.disconnect((leader + 2) % 3);
    let before = lab.committed();
    lab.cluster.propose(leader, 8).expect("it does not know yet");
    lab.run(200);
    assert_eq!(lab.committed(), before, "one of three commits nothing");
}

#[test]
fn test_leader_failure() {
    let mut lab = Lab::new(3, Weather::FAIR);
    lab.agree(3);
    let first = lab.leader();
    lab.disconnect(first);
    lab.agree(2);
    let second = lab.leader();
    lab.disconnect(second);
    let before = lab.committed();
    for server in 0..3 {
        lab.cluster.propose(server, 8);
    }
    lab.run(200);
    assert_eq!(lab.committed(), before);
}

#[test]
fn test_fail_agree() {
    let mut lab = Lab::new(3, Weather::FAIR);
    lab.agree(3);
    let leader = lab.leader();
    lab.disconnect((leader + 1) % 3);
    for _ in 0..4 {
        lab.agree(2);
        lab.run(20);
    }
    lab.connect_all();
    lab.agree(3);
}

#[test]
fn test_fail_no_agree() {
    let mut lab = Lab::new(5, Weather::FAIR);
    lab.agree(5);
    let leader = lab.leader();
    let rest = [leader, (leader + 4) % 5];
    lab.connect(&rest);
    let before = lab.committed();
    lab.cluster.propose(leader, 8).expect("it does not know yet");
    lab.run(200);
    assert_eq!(lab.committed(), before, "two of five commit nothing");
    lab.connect_all();
    assert!(lab.agree(5) > before);
}

#[test]
fn test_concurrent_starts() {
    let mut lab = Lab::new(3, Weather::FAIR);
    lab.agree(3);
    let leader = lab.leader();
    let indexes: Vec<_> = (0..5).filter_map(|_| lab.cluster.propose(leader, 8)).collect();
    lab.run(50);
    assert_eq!(indexes.len(), 5);
    assert!((0..3).all(|server| lab.cluster.position(server) >= indexes[4]));
}

#[test]
fn test_rejoin() {
    let mut lab = Lab::new(3, Weather::FAIR);
    lab.agree(3);
    let first = lab.leader();
    lab.disconnect(first);
    for _ in 0..3 {
        lab.cluster.propose(first, 8);
    }
    lab.agree(2);
    let second = lab.leader();
    lab.disconnect(second);
    lab.connect(&[first, (0..3).find(|one| *one != first && *one != second).expect("a third")]);
    lab.agree(2);
    lab.connect_all();
    lab.agree(3);
}

#[test]
fn test_backup() {
    let mut lab = Lab::new(5, Weather::FAIR);
    lab.agree(5);
    let first = lab.leader();
    let others: Vec<_> = (0..5).filter(|server| *server != first).collect();
    let propose = |lab: &mut Lab, leader| {
        for _ in 0..50 {
            lab.cluster.propose(leader, 8);
        }
        lab.run(30);
    };
    // Fifty entries that only two servers have, then fifty that the other three agree on.
    lab.connect(&[first, others[0]]);
    propose(&mut lab, first);
    lab.connect(&others[1..]);
    for _ in 0..50 {
        lab.agree(3);
    }
    // Fifty that only two of those have.
    let second = lab.leader();
    let idle = others[1..].iter().copied().find(|server| *server != second).expect("another");
    let partner = others[1..].iter().copied().find(|server| ![second, idle].contains(server));
    lab.connect(&[second, partner.expect("a third")]);
    propose(&mut lab, second);
    // The first leader comes back with the one that has agreed last.
    lab.connect(&[first, others[0], idle]);
    for _ in 0..50 {
        lab.agree(3);
    }
    lab.connect_all();
    lab.agree(5);
}

#[test]
fn test_count() {
    let mut lab = Lab::new(3, Weather::FAIR);
    let leader = lab.leader();
    let elected = lab.cluster.traffic.messages;
    assert!((1..=30).contains(&elected), "{elected} messages to elect a leader");
    lab.run(50);
    let before = lab.cluster.traffic.messages;
    for _ in 0..10 {
        lab.cluster.propose(leader, 8).expect("it leads");
    }
    lab.run(5);
    let agreed = lab.cluster.traffic.messages - before;
    assert!(agreed <= 3 * (10 + 1 + 3), "{agreed} messages for ten entries");
    lab.run(50);
    let before = lab.cluster.traffic.messages;
    lab.run(100);
    let idle = lab.cluster.traffic.messages - before;
    assert!(idle <= 3 * 20, "{idle} messages in an idle second");
}

/// From lab 4B: sequential commands take at most 33.3 ms each, so they wait for no heartbeat.
#[test]
fn test_speed() {
    let mut lab = Lab::new(3, Weather { disk: 0, apply: 0, ..Weather::FAIR });
    lab.agree(3);
    let start = lab.cluster.now;
    for _ in 0..1_000 {
        lab.agree(1);
    }
    let ticks = lab.cluster.now - start;
    assert!(ticks <= 3_330, "{ticks} ticks of 10 ms");
}

// --- 3C: persistence -------------------------------------------------------------------------

fn restart(lab: &mut Lab, servers: &[usize]) {
    servers.iter().for_each(|server| lab.cluster.crash(*server));
    servers.iter().for_each(|server| lab.cluster.start(*server));
}

#[test]
fn test_persist_1() {
    let mut lab = Lab::new(3, Weather::FAIR);
    lab.agree(3);
    restart(&mut lab, &[0, 1, 2]);
    lab.agree(3);
    let leader = lab.leader();
    restart(&mut lab, &[leader]);
    lab.agree(3);
    let leader = lab.leader();
    lab.cluster.crash(leader);
    lab.agree(2);
    lab.cluster.start(leader);
    lab.agree(3);
}

#[test]
fn test_persist_2() {
    let mut lab = Lab::new(5, Weather::FAIR);
    for _ in 0..5 {
        lab.agree(5);
        let leader = lab.leader();
        let at = |offset: usize| (leader + offset) % 5;
        lab.cluster.crash(at(1));
        lab.cluster.crash(at(2));
        lab.agree(3);
        [0, 3, 4].into_iter().for_each(|offset| lab.cluster.crash(at(offset)));
        [1, 2, 3].into_iter().for_each(|offset| lab.cluster.start(at(offset)));
        lab.agree(3);
        [0, 4].into_iter().for_each(|offset| lab.cluster.start(at(offset)));
    }
    lab.agree(5);
}

#[test]
fn test_persist_3() {
    let mut lab = Lab::new(3, Weather::FAIR);
    lab.agree(3);
    let leader = lab.leader();
    lab.disconnect((leader + 2) % 3);
    lab.agree(2);
    lab.cluster.crash(leader);
    lab.cluster.crash((leader + 1) % 3);
    lab.connect_all();
    lab.cluster.start(leader);
    lab.agree(2);
    lab.cluster.start((leader + 1) % 3);
    lab.agree(3);
}

/// Leaders crash soon after they took an entry, most often before it is committed (figure 8 of the
/// paper).
#[test]
fn test_figure_8() {
    let mut lab = Lab::new(5, Weather::FAIR);
    lab.agree(1);
    let mut up = 5;
    for _ in 0..1_000 {
        let leader = lab.cluster.leader();
        for leader in lab.cluster.leaders() {
            lab.cluster.propose(leader, 8);
        }
        let wait = if lab.below(10) == 0 { lab.below(50) } else { lab.below(2) };
        lab.run(wait as u64);
        if let Some(leader) = leader {
            lab.cluster.crash(leader);
            up -= 1;
        }
        if up < 3 {
            let server = lab.below(5);
            up += usize::from(lab.cluster.is_down(server));
            lab.cluster.start(server);
        }
    }
    (0..5).for_each(|server| lab.cluster.start(server));
    lab.agree(5);
}

#[test]
fn test_unreliable_agree() {
    let mut lab = Lab::new(5, UNRELIABLE);
    for _ in 0..50 {
        for leader in lab.cluster.leaders() {
            for _ in 0..4 {
                lab.cluster.propose(leader, 8);
            }
        }
        lab.agree(1);
    }
    lab.cluster.weather = Weather::FAIR;
    lab.agree(5);
}

#[test]
fn test_figure_8_unreliable() {
    let mut lab = Lab::new(5, UNRELIABLE);
    lab.agree(1);
    for round in 0..1_000 {
        if round == 200 {
            lab.cluster.weather = REORDERING;
        }
        for leader in lab.cluster.leaders() {
            lab.cluster.propose(leader, 8);
        }
        let wait = if lab.below(10) == 0 { lab.below(50) } else { lab.below(2) };
        lab.run(wait as u64);
        if let Some(leader) = lab.cluster.leader().filter(|_| lab.cluster.rng.below(2) == 0) {
            lab.disconnect(leader);
        }
        if lab.connected.iter().filter(|connected| **connected).count() < 3 {
            let back = lab.below(5);
            let connected: Vec<_> =
                (0..5).filter(|one| lab.connected[*one] || *one == back).collect();
            lab.connect(&connected);
        }
    }
    lab.connect_all();
    lab.cluster.weather = Weather::FAIR;
    lab.agree(5);
}

/// Servers crash, start and lose their connections while entries are proposed at all.
fn churn(weather: Weather) {
    let mut lab = Lab::new(5, weather);
    for _ in 0..20 {
        if lab.below(10) < 2 {
            let server = lab.below(5);
            lab.disconnect(server);
        }
        if lab.below(10) < 5 {
            let server = lab.below(5);
            lab.cluster.start(server);
            lab.connect_all();
        }
        if lab.below(10) < 2 {
            let server = lab.below(5);
            lab.cluster.crash(server);
        }
        for _ in 0..70 {
            for server in 0..5 {
                lab.cluster.propose(server, 8);
            }
            lab.run(1);
        }
    }
    lab.cluster.heal();
    lab.connect_all();
    let last = lab.agree(5);
    assert!(last > Index(100), "only {last} entries were committed on the way");
}

#[test]
fn test_reliable_churn() {
    churn(Weather::FAIR);
}

#[test]
fn test_unreliable_churn() {
    churn(UNRELIABLE);
}

// --- 3D: log compaction ----------------------------------------------------------------------

/// Agrees on some entries, and lets each server take a checkpoint.
fn fill(lab: &mut Lab, expected: usize) {
    for _ in 0..11 {
        lab.agree(expected);
    }
    (0..lab.servers()).for_each(|server| lab.cluster.checkpoint(server));
}

fn snapshots(weather: Weather, disconnect: bool, crash: bool) {
    let mut lab = Lab::new(3, weather);
    lab.agree(3);
    for round in 0..30 {
        let leader = lab.leader();
        let victim = if round % 3 == 1 { leader } else { (leader + 1) % 3 };
        if disconnect {
            lab.disconnect(victim);
        }
        if crash {
            lab.cluster.crash(victim);
        }
        let expected = if disconnect || crash { 2 } else { 3 };
        fill(&mut lab, expected);
        let longest = (0..3).map(|server| lab.cluster.log_length(server)).max();
        assert!(longest < Some(40), "{longest:?} entries are kept");
        lab.connect_all();
        lab.cluster.start(victim);
        lab.agree(3);
    }
    let installed = lab.cluster.tally.count(Situation::Installed);
    assert_eq!(installed > 0, disconnect || crash, "{installed} snapshots were installed");
}

#[test]
fn test_snapshot_basic() {
    snapshots(Weather::FAIR, false, false);
}

#[test]
fn test_snapshot_install() {
    snapshots(Weather::FAIR, true, false);
}

#[test]
fn test_snapshot_install_unreliable() {
    snapshots(UNRELIABLE, true, false);
}

#[test]
fn test_snapshot_install_crash() {
    snapshots(Weather::FAIR, false, true);
}

#[test]
fn test_snapshot_install_un_crash() {
    snapshots(UNRELIABLE, false, true);
}

#[test]
fn test_snapshot_all_crash() {
    let mut lab = Lab::new(3, Weather::FAIR);
    lab.agree(3);
    for _ in 0..5 {
        fill(&mut lab, 3);
        let before = lab.agree(3);
        restart(&mut lab, &[0, 1, 2]);
        assert!(lab.agree(3) > before, "an index is used once");
    }
}

#[test]
fn test_snapshot_init() {
    let mut lab = Lab::new(3, Weather::FAIR);
    fill(&mut lab, 3);
    restart(&mut lab, &[0, 1, 2]);
    lab.agree(3);
    // The checkpoint outlives a second crash without a new one.
    restart(&mut lab, &[0, 1, 2]);
    lab.agree(3);
}
