//! Tests of the meter, the symptoms and the tracker.

use std::time::Duration;

use quorate_proto::raft::v1::{Delays, GossipRecord};
use quorate_proto::v1::{MemberState, SlowCause};

use super::*;

const TICK_MS: u64 = 250;

#[derive(Default)]
struct Cluster {
    tracker: FaultTracker,
    records: Vec<GossipRecord>,
    faults: Faults,
    /// How often leaders had to leave node 1.
    evictions: usize,
}

impl Cluster {
    fn of(nodes: u64) -> Self {
        let state = MemberState::Alive.into();
        let record = |node_id| GossipRecord { node_id, state, ..Default::default() };
        let records = (1..=nodes).map(record).collect();
        let mut cluster = Self { records, ..Self::default() };
        cluster.run(5_000);
        cluster
    }

    fn run(&mut self, millis: u64) -> Vec<Fault> {
        for _ in 0..millis / TICK_MS {
            let faults = self.tracker.observe(&self.records, Duration::from_millis(TICK_MS));
            self.evictions += usize::from(faults.affects(1) && !self.faults.avoids(1));
            self.faults = faults;
        }
        self.faults.active.iter().copied().collect()
    }

    fn syncs(&mut self, times: &[u32], millis: u64) -> Vec<Fault> {
        self.records.iter_mut().zip(times).for_each(|(it, time)| it.sync_ms = *time);
        self.run(millis)
    }

    fn delays(&mut self, node: u64) -> &mut Delays {
        self.records[node as usize - 1].delays.get_or_insert_default()
    }

    /// Replaces all reports of late links, given by reporter, peer and count.
    fn late(&mut self, links: &[(u64, u64, u32)], millis: u64) -> Vec<Fault> {
        (1..=self.records.len() as u64).for_each(|node| self.delays(node).late_links.clear());
        for &(node, peer, count) in links {
            self.delays(node).late_links.insert(peer, count);
        }
        self.run(millis)
    }

    /// Sets the stalls and the CPU use of each node.
    fn stalls(&mut self, nodes: &[(u32, u32)]) -> Vec<Fault> {
        for (node, &(stalls, millicores)) in (1..).zip(nodes) {
            (self.delays(node).stalls, self.delays(node).millicores) = (stalls, millicores);
        }
        self.run(2_000)
    }

    /// Sets the nodes that node 2 cannot reach.
    fn cut(&mut self, peers: &[u64], millis: u64) -> Vec<Fault> {
        self.records[1].cannot_reach = peers.to_vec();
        self.run(millis)
    }
}

#[test]
fn a_lasting_one_way_cut_affects_both_ends_until_ten_seconds_after_it() {
    let mut cluster = Cluster::of(3);
    assert_eq!(cluster.cut(&[1], 500), []);
    assert_eq!(cluster.cut(&[1], 500), [Fault::Link(1, 2)]);
    assert_eq!(cluster.cut(&[], 9_000), []);
    assert_eq!([1, 2, 3].map(|node| cluster.faults.avoids(node)), [true, true, false]);
    cluster.run(1_000);
    assert_eq!(cluster.faults, Faults::default());
}

#[test]
fn a_node_that_is_down_or_has_just_started_has_no_cut_link() {
    let mut cluster = Cluster::of(3);
    cluster.records[0].version += 1;
    assert_eq!(cluster.cut(&[1], 2_500), []);
    cluster.records[0].set_state(MemberState::Down);
    assert_eq!(cluster.run(60_000), []);
}

#[test]
fn a_link_that_flaps_for_an_hour_moves_leaders_a_few_times() {
    for (down, up, evictions) in
        [(500, 500, 0), (2_000, 2_000, 1), (2_000, 12_000, 2), (5_000, 120_000, 2)]
    {
        let mut cluster = Cluster::of(3);
        for _ in 0..3_600_000 / (down + up) {
            cluster.cut(&[1], down);
            cluster.cut(&[], up);
        }
        assert_eq!(cluster.evictions, evictions, "down for {down} ms, up for {up} ms");
        cluster.run(300_000);
        assert!(!cluster.faults.avoids(1));
        cluster.cut(&[1], 2_000);
        cluster.cut(&[], 10_000);
        assert!(!cluster.faults.avoids(1), "the flapping is forgotten");
    }
}

#[test]
fn a_disk_is_slow_only_if_most_others_are_much_faster() {
    let slow = |times: &[u32]| Cluster::of(times.len() as u64).syncs(times, 2_000);
    assert_eq!(slow(&[1_500, 0, 300]), [Fault::SlowNode(1)]);
    assert_eq!(slow(&[1_500, 900, 0, 0, 0]), [1, 2].map(Fault::SlowNode));
    for times in [
        &[1_500][..],
        &[200, 0, 0],
        &[1_500, 1_500, 0],
        &[3_000, 1_500, 1_000],
        &[1_500, 1_500, 1_500, 0, 0],
    ] {
        assert_eq!(slow(times), [], "{times:?}");
    }
}

#[test]
fn disks_that_slow_down_and_recover_together_move_nothing() {
    let mut cluster = Cluster::of(3);
    cluster.syncs(&[1_000, 0, 0], 1_250);
    cluster.syncs(&[3_000; 3], 30_000);
    cluster.syncs(&[3_000, 0, 0], 3_500);
    cluster.syncs(&[0; 3], 5_000);
    assert_eq!(cluster.evictions, 0);
}

#[test]
fn a_disk_near_the_limit_stays_slow() {
    let mut cluster = Cluster::of(3);
    for (time, millis) in [(260, 2_000), (150, 30_000), (0, 500), (150, 1_000)] {
        assert_eq!(cluster.syncs(&[time], millis), [Fault::SlowNode(1)]);
    }
    assert_eq!(cluster.syncs(&[110], 60_000), []);
    assert!(cluster.faults.avoids(1), "it has not earned the return");
    cluster.syncs(&[0], 10_000);
    assert!(!cluster.faults.avoids(1));
}

#[test]
fn a_backlog_is_slow_unless_the_nodes_have_one_in_turns() {
    let mut cluster = Cluster::of(3);
    for turn in 0..20 {
        let backlogs = if turn == 0 {
            [3_000; 3]
        } else {
            [0, 1, 2].map(|it| 3_000 * u32::from(it == turn % 3))
        };
        (1..).zip(backlogs).for_each(|(node, ms)| cluster.delays(node).backlog_ms = ms);
        assert_eq!(cluster.run(3_000), [], "turn {turn}");
    }
    assert_eq!(cluster.run(10_000), [Fault::SlowNode(2)]);
    let expected = Slowness { cause: SlowCause::Backlog, is_outage: true, ..Slowness::default() };
    assert_eq!(cluster.faults.slow[&2], expected);
}

#[test]
fn late_links_are_blamed_on_the_node_or_the_link_that_they_have_in_common() {
    let found = |nodes, links: &[_]| Cluster::of(nodes).late(links, 1_000);
    assert_eq!(found(3, &[(2, 1, 4), (3, 1, 8)]), [Fault::SlowNode(1)]);
    assert_eq!(found(5, &[(1, 2, 16), (1, 3, 16)]), [Fault::SlowNode(1)], "only it sends entries");
    assert_eq!(found(3, &[(1, 2, 16), (1, 3, 16), (2, 3, 4)]), [Fault::SlowNode(1)]);
    assert_eq!(found(3, &[(1, 2, 8), (2, 1, 4)]), [Fault::Link(1, 2)]);
    for (nodes, links) in [
        (3, &[(1, 2, 16)][..]),
        (2, &[(1, 2, 16), (2, 1, 16)]),
        (3, &[(2, 1, 2), (3, 1, 2)]),
        (3, &[(2, 1, 4), (3, 1, 4), (2, 3, 2)]),
        (3, &[(1, 2, 16), (2, 1, 16), (1, 3, 16), (3, 1, 16), (2, 3, 8), (3, 2, 8)]),
    ] {
        assert_eq!(found(nodes, links), [], "{links:?}");
    }
}

#[test]
fn a_stalled_node_is_slow_unless_it_does_more_work_than_the_others() {
    let found = |nodes: &[_]| Cluster::of(3).stalls(nodes);
    assert_eq!(found(&[(16, 200), (0, 300), (2, 100)]), [Fault::SlowNode(1)]);
    assert_eq!(found(&[(16, 50), (0, 5), (0, 5)]), [Fault::SlowNode(1)]);
    assert_eq!(found(&[(16, 200), (0, 100), (0, 100)]), [], "it leads a hot shard");
    assert_eq!(found(&[(16, 50), (8, 50), (0, 50)]), []);
}

#[test]
fn a_stalled_node_is_starved_only_if_it_gets_almost_no_cpu_time() {
    let is_starved = |millicores| {
        let mut cluster = Cluster::of(3);
        cluster.stalls(&[(16, millicores), (0, 300), (0, 300)]);
        cluster.faults.slow[&1].is_starved
    };
    assert_eq!([0, 20, 200].map(is_starved), [false, true, false]);
}

#[test]
fn nodes_that_stall_at_the_same_cpu_use_are_overloaded_and_not_slow() {
    let mut cluster = Cluster::of(5);
    assert_eq!(cluster.stalls(&[(16, 80), (2, 70), (0, 75), (0, 75), (0, 10)]), []);
    assert_eq!(cluster.stalls(&[(0, 75), (8, 80), (0, 75), (0, 75), (0, 10)]), [], "in turns");
    cluster.run(10_000);
    assert_eq!(cluster.run(2_000), [Fault::SlowNode(2)], "only it still stalls");

    let found = |nodes: &[_]| Cluster::of(3).stalls(nodes);
    assert_eq!(found(&[(16, 200), (2, 400), (0, 200)]), [Fault::SlowNode(1)], "a higher limit");
    assert_eq!(found(&[(16, 20), (2, 20), (0, 20)]), [Fault::SlowNode(1)], "it is starved");
}

#[test]
fn late_messages_count_among_nodes_with_the_same_cpu_limit() {
    let mut cluster = Cluster::of(3);
    cluster.stalls(&[(2, 80), (2, 80), (0, 80)]);
    assert_eq!(cluster.late(&[(2, 1, 8), (3, 1, 8)], 2_000), [Fault::SlowNode(1)]);
}

#[test]
fn a_shard_that_saturates_the_links_of_every_leader_moves_once() {
    let lead = |cluster: &mut Cluster, node: u64, kib: u32| {
        (1..=3).for_each(|it| cluster.delays(it).saturated_kib = if it == node { kib } else { 0 });
        cluster.late(&[(node, node % 3 + 1, 16), (node, (node + 1) % 3 + 1, 16)], 20_000)
    };
    assert_eq!(lead(&mut Cluster::of(3), 1, 5_000), [], "no link is that narrow");
    let mut cluster = Cluster::of(3);
    assert_eq!(lead(&mut cluster, 1, 1_000), [Fault::SlowNode(1)]);
    assert_eq!(lead(&mut cluster, 2, 900), []);
    assert_eq!(lead(&mut cluster, 1, 1_000), [], "another leader did no better");
    assert_eq!(lead(&mut cluster, 3, 100), [Fault::SlowNode(3)]);
}

#[test]
fn leaders_do_not_return_before_the_third_freeze() {
    for period in [11_000, 30_000, 100_000, 280_000] {
        let mut cluster = Cluster::of(3);
        for freeze in 1..=6 {
            assert!(freeze < 3 || cluster.faults.avoids(1), "freeze {freeze} of every {period} ms");
            assert_eq!(cluster.late(&[(2, 1, 8), (3, 1, 8)], 3_000), [Fault::SlowNode(1)]);
            cluster.late(&[], period - 3_000);
        }
    }
}

#[test]
fn a_crash_counts_against_a_node_but_a_shutdown_does_not() {
    for (state, is_avoided) in [(MemberState::Alive, true), (MemberState::Left, false)] {
        let mut cluster = Cluster::of(3);
        for _ in 0..2 {
            cluster.records[0].set_state(state);
            cluster.run(TICK_MS);
            cluster.records[0].set_state(MemberState::Alive);
            cluster.records[0].version += 1 << 32;
            assert_eq!(cluster.run(30_000), []);
        }
        assert_eq!(cluster.faults.avoids(1), is_avoided, "{state:?}");
    }
}

#[test]
fn the_meter_counts_the_last_four_seconds() {
    let mut meter = DelayMeter::default();
    let mut after = |samples: u32, link: LinkSample| {
        let sample = Sample { links: [(2, link), (3, link)].into(), ..Sample::default() };
        (0..samples).map(|_| meter.observe(&sample)).last().flatten().unwrap_or_default()
    };
    let late = LinkSample { is_late: true, ..LinkSample::default() };
    assert_eq!(after(1, late), Delays::default());
    assert_eq!(after(4, late).late_links[&2], 4);
    assert_eq!(after(14, LinkSample::default()).late_links[&2], 2);
    assert_eq!(after(1, LinkSample::default()), Delays::default());
    let saturated = LinkSample { is_saturated: true, delivered: 128 << 10, ..late };
    assert!((900..=1_024).contains(&after(16, saturated).saturated_kib));
    assert_eq!(after(1, LinkSample { is_new: true, ..late }), Delays::default());

    let paused = Sample { lateness: Duration::from_secs(3), ..Sample::default() };
    assert_eq!(meter.observe(&paused).unwrap().stalls, 8);
    let at = |step| Sample { cpu: Some(step * SAMPLE_INTERVAL / 2), ..Sample::default() };
    assert_eq!((0..4).filter_map(|step| meter.observe(&at(step))).last().unwrap().millicores, 500);
}
