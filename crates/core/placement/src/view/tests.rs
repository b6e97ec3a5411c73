use quorate_proto::v1::{
    DigestMark, DiskStatus, MapNode, PeerStatus, ProblemSeverity, ShardingProblem,
};

use super::testing::*;
use super::*;

#[test]
fn a_healthy_cluster_has_no_problems() {
    let view = ClusterView::new(healthy_three(), Some(map(2)));
    assert_eq!(view.summary(), "2 of 2 shards serve; 3 of 3 nodes answer");
    assert!(view.problems().is_empty(), "{:?}", view.problems());
    assert!(view.healthy());
    let shard = &view.shards[1];
    assert_eq!((shard.id, shard.leader, shard.term), (1, Some(1), 4));
    assert_eq!((shard.commit, shard.applied, shard.keys, shard.bytes), (100, 100, 7, 700));
    assert_eq!(shard.lag.unwrap().0, 10);
}

#[test]
fn a_stopped_node_in_maintenance_is_only_a_notice() {
    let (mut answers, mut map) = (healthy_three(), map(2));
    answers[2] = silent(3);
    map.nodes[2].maintenance_until_ms = 60_000;
    let problems = ClusterView::new(answers, Some(map)).overview().problems;
    let [problem] = &problems[..] else { panic!("{problems:?}") };
    let expected = "n3 is in maintenance until 1970-01-01T00:01:00.000Z, and is down";
    assert_eq!(problem.description, expected);
    assert_eq!(problem.severity(), ProblemSeverity::Notice);
}

#[test]
fn a_silent_endpoint_outside_the_map_is_a_problem_but_not_a_node() {
    let answers = [healthy_three(), vec![NodeResponse { id: None, ..silent(4) }]].concat();
    let view = ClusterView::new(answers, Some(map(2)));
    assert_eq!(view.summary(), "2 of 2 shards serve; 3 of 3 nodes answer");
    assert!(view.problems().concat().contains("127.0.0.1:7404"), "{:?}", view.problems());
}

#[test]
fn a_shard_without_a_leader_is_in_the_sentence() {
    let lonely =
        ReplicaStatus { leaderless_for: Duration::from_secs(4).try_into().ok(), ..follower(3, 0) };
    let view = ClusterView::new(
        vec![
            silent(1),
            answer(2, vec![leader(0, 2, &[3]), leader(1, 2, &[3]), leader(2, 2, &[3]), lonely]),
            silent(3),
        ],
        Some(map(3)),
    );
    assert_eq!(
        view.summary(),
        "2 of 3 shards serve; shard 3 has no leader for 4 s (needs 2 of n1 n2 n3; has n2); \
         1 of 3 nodes answers"
    );
    assert_eq!(
        view.problems()[1..],
        [
            "n1 (127.0.0.1:7401) does not answer: connection refused",
            "n3 (127.0.0.1:7403) does not answer: connection refused"
        ]
    );
    assert!(!view.healthy());
    // Problems first.
    assert_eq!(
        view.nodes.iter().map(|node| node.id).collect::<Vec<_>>(),
        [Some(1), Some(3), Some(2)]
    );
    // n1 does not respond; the leader of shard 1 knows its progress.
    assert_eq!(view.shards[1].lag.unwrap().0, 5);
}

#[test]
fn a_node_without_a_place_for_a_client_is_not_called_silent() {
    let full =
        |node| NodeResponse { status: Err("it serves 5".into()), refused: true, ..silent(node) };
    let mut answers = healthy_three();
    // The others are connected to it, and that is not the point.
    let peers = vec![PeerStatus { node_id: 3, connected: true, ..Default::default() }];
    answers[0].status.as_mut().unwrap().peers = peers;
    answers[2] = full(3);
    let view = ClusterView::new(answers, Some(map(2)));
    let sentence = "2 of 2 shards serve; 2 of 3 nodes answer; n3 refuses this client";
    assert_eq!(view.summary(), sentence);
    let problem = "n3 (127.0.0.1:7403) is up and refuses this client: it serves 5";
    assert_eq!(view.problems(), [problem]);

    let view = ClusterView::new(vec![full(1), full(2), silent(3)], Some(map(2)));
    assert_eq!(view.summary(), "no node answers: n1 n2 refuse this client");
    let view = ClusterView::new(vec![NodeResponse { id: None, ..full(1) }], None);
    assert_eq!(view.summary(), "no node answers: its node refuses this client");
}

#[test]
fn shards_in_the_same_trouble_are_named_together() {
    let replicas = (0..=5).map(|shard| follower(shard, 0)).collect();
    let view = ClusterView::new(vec![answer(1, replicas), silent(2), silent(3)], Some(map(5)));
    assert_eq!(
        view.summary(),
        "0 of 5 shards serve; the meta group has no leader (needs 2 of n1 n2 n3; has n1); shards \
         1–5 have no leader (needs 2 of n1 n2 n3; has n1); 1 of 3 nodes answers"
    );
}

#[test]
fn a_leader_that_hears_no_quorum_does_not_serve() {
    let mut answers = healthy_three();
    let Ok(status) = &mut answers[0].status else { unreachable!() };
    status.replicas[1] = leader(1, 1, &[]);
    let view = ClusterView::new(answers, Some(map(2)));
    assert_eq!(view.shards[1].unavailable, Some(Unavailability::NoQuorum { leader: 1 }));
    assert!(view.summary().contains("shard 1 is led by n1, which hears from no quorum"));
}

#[test]
fn a_deposed_leader_is_ignored() {
    let mut answers = healthy_three();
    let Ok(status) = &mut answers[2].status else { unreachable!() };
    let mut deposed = leader(1, 3, &[1, 2]);
    deposed.term = 3;
    status.replicas[1] = deposed;
    assert_eq!(ClusterView::new(answers, Some(map(2))).shards[1].leader, Some(1));
}

#[test]
fn a_leader_that_does_not_answer_is_named() {
    let mut answers = healthy_three();
    answers[1] = silent(2);
    let view = ClusterView::new(answers, Some(map(2)));
    assert_eq!(view.shards[2].unavailable, Some(Unavailability::LeaderUnreachable { leader: 2 }));
    assert!(view.summary().contains("shard 2 is led by n2, which does not answer"));
}

#[test]
fn a_leader_that_only_this_client_cannot_reach_serves() {
    let mut answers = healthy_three();
    answers[1] = silent(2);
    answers[2] = silent(3);
    let Ok(status) = &mut answers[0].status else { unreachable!() };
    let peer = |node_id| PeerStatus { node_id, connected: true, ..Default::default() };
    status.peers = vec![peer(2), peer(3)];
    let view = ClusterView::new(answers.clone(), Some(map(2)));
    assert_eq!(
        view.summary(),
        "2 of 2 shards serve; 1 of 3 nodes answers; n2 n3 cannot be reached from here"
    );
    assert!(view.healthy());
    assert_eq!(view.shards[2].leader, Some(2));
    assert_eq!(
        view.problems(),
        ["n2", "n3"].map(|node| {
            let place = node.replace('n', "127.0.0.1:740");
            format!("{node} ({place}) cannot be reached from here: connection refused")
        })
    );

    // An open connection without traffic does not show that the peer is alive.
    let Ok(status) = &mut answers[0].status else { unreachable!() };
    status.peers[0].silent_for = Duration::from_secs(3).try_into().ok();
    let view = ClusterView::new(answers, Some(map(2)));
    assert_eq!(view.shards[2].unavailable, Some(Unavailability::LeaderUnreachable { leader: 2 }));
    assert!(view.summary().ends_with("1 of 3 nodes answers; n3 cannot be reached from here"));
}

#[test]
fn unhealthy_nodes_and_replicas_are_problems_though_all_shards_serve() {
    let mut answers = healthy_three();
    let Ok(status) = &mut answers[2].status else { unreachable!() };
    status.phase = NodePhase::StorageFailed.into();
    status.detail = "sled panicked".into();
    status.replicas[2].health = ReplicaHealth::Damaged.into();
    let view = ClusterView::new(answers, Some(ClusterMap { replicas_wanted: 5, ..map(2) }));
    assert_eq!(
        view.summary(),
        "2 of 2 shards serve; 3 of 3 nodes answer; n3 could not open its storage"
    );
    assert!(view.healthy());
    assert_eq!(
        view.problems(),
        [
            "n3 (127.0.0.1:7403) could not open its storage: sled panicked",
            "the replica of shard 2 on n3 is damaged",
            "UNDER_REPLICATED: shards 1 2 have fewer than 5 replicas",
        ]
    );
}

#[test]
fn missing_replicas_are_a_warning_unless_the_cluster_has_always_had_one_node() {
    for (nodes, expected) in [(1, ProblemSeverity::Notice), (3, ProblemSeverity::Warning)] {
        let mut map = map(1);
        map.nodes.truncate(nodes);
        map.nodes[1..].iter_mut().for_each(|it| it.set_state(MapNodeState::Removed));
        (map.meta_replicas, map.shards[0].replicas) = (replica_ids(&[1]), replica_ids(&[1]));
        let alone = |shard| ReplicaStatus {
            voters: replica_ids(&[1]),
            progress: Vec::new(),
            ..leader(shard, 1, &[])
        };
        let view = ClusterView::new(vec![answer(1, vec![alone(0), alone(1)])], Some(map));
        let [problem] = &view.overview().problems[..] else { panic!("{:?}", view.problems()) };
        assert!(problem.description.starts_with("UNDER_REPLICATED"), "{problem:?}");
        assert_eq!(problem.severity(), expected);
    }
}

#[test]
fn the_sharding_problems_of_the_meta_leader_are_shown_and_leave_the_cluster_healthy() {
    let mut answers = healthy_three();
    for (answer, description) in answers.iter_mut().zip(["current", "outdated"]) {
        let problem = |kind| ShardingProblem { kind, description: description.to_owned() };
        answer.status.as_mut().unwrap().sharding_problems = [1, 2, 3, 99].map(problem).into();
    }
    let view = ClusterView::new(answers, Some(map(2)));
    let problems = view.overview().problems;
    assert_eq!(
        Vec::from_iter(problems.iter().map(|it| (it.severity(), it.description.as_str()))),
        [
            (ProblemSeverity::Warning, "OVERSIZED_SHARD: current"),
            (ProblemSeverity::Warning, "SHARD_LIMIT: current"),
            (ProblemSeverity::Warning, "current"),
            (ProblemSeverity::Notice, "UNEVEN_LOAD: current"),
        ]
    );
    assert!(view.healthy());
}

#[test]
fn a_held_cluster_version_is_one_notice() {
    let mut answers = healthy_three();
    for answer in &mut answers[1..] {
        answer.status.as_mut().unwrap().held_cluster_version = 7;
    }
    let view = ClusterView::new(answers, Some(map(2)));
    let text = "VERSION_HELD: the cluster stays at version 7 (--hold-cluster-version on n2 n3)";
    assert_eq!(view.problems(), [text]);
    assert_eq!(view.overview().problems[0].severity(), ProblemSeverity::Notice);
    assert!(view.healthy());
}

#[test]
fn without_a_report_the_voters_are_those_of_the_map() {
    let mut map = map(1);
    map.shards[0].replicas[2].role = 1;
    assert_eq!(voters(1, None, Some(&map)), [1, 2]);
    assert_eq!(voters(META, None, Some(&map)), [1, 2, 3]);
}

#[test]
fn replicas_that_differ_at_the_same_index_are_the_first_problem() {
    let of_shard_1 = |answers: &mut [NodeResponse], node: usize, digests: &[(u64, u8)]| {
        let Ok(status) = &mut answers[node].status else { unreachable!() };
        let replica = &mut status.replicas[1];
        let digests = digests.iter().map(|&(at, digest)| (at, vec![digest; 16].into()));
        let mut marks = digests.map(|(applied, digest)| DigestMark { applied, digest });
        let newest = marks.next_back().unwrap();
        (replica.digest, replica.digest_applied) = (newest.digest, newest.applied);
        replica.marks = marks.collect();
    };
    // The reports are from different times and differ at their newest indexes, but not at index
    // 1,024.
    let mut answers = healthy_three();
    of_shard_1(&mut answers, 0, &[(1_024, 7), (2_048, 8), (2_050, 1)]);
    of_shard_1(&mut answers, 1, &[(1_024, 7), (2_047, 2)]);
    of_shard_1(&mut answers, 2, &[(1_024, 7), (2_048, 8), (2_049, 3)]);
    let view = ClusterView::new(answers.clone(), Some(map(2)));
    assert!(view.healthy() && view.problems().is_empty(), "{:?}", view.problems());

    // Two replicas at the same index, which is not a mark.
    let mut at_rest = answers.clone();
    of_shard_1(&mut at_rest, 1, &[(1_024, 7), (2_050, 9)]);
    let view = ClusterView::new(at_rest, Some(map(2)));
    let first = "DIVERGED: the replicas of shard 1 differ at index 2050 (n1 | n2)";
    assert_eq!(view.problems(), [first]);

    // At a mark that all have passed, whatever they have applied since.
    of_shard_1(&mut answers, 2, &[(1_024, 4), (2_048, 5), (2_049, 3)]);
    answers[1] = silent(2);
    of_shard_1(&mut answers, 0, &[(1_024, 7), (2_048, 8), (2_050, 1)]);
    let two = ClusterView::new(answers.clone(), Some(map(2)));
    let first = "DIVERGED: the replicas of shard 1 differ at index 1024 (n1 | n3)";
    assert_eq!(two.problems()[0], first);
    assert!(!two.healthy() && two.summary().contains(first), "{}", two.summary());

    // A replica that is known to be damaged is reported as damaged.
    let Ok(status) = &mut answers[2].status else { unreachable!() };
    status.replicas[1].health = ReplicaHealth::Damaged.into();
    let known = ClusterView::new(answers, Some(map(2)));
    assert!(!known.problems().concat().contains("DIVERGED"), "{:?}", known.problems());
}

#[test]
fn a_cluster_that_does_not_answer_is_one_sentence() {
    let view = ClusterView::new(vec![silent(1), silent(2)], None);
    assert_eq!(view.summary(), "no node answers");
    assert_eq!(view.problems().len(), 2);
    assert!(!view.healthy());
}

#[test]
fn the_problem_of_a_full_disk_names_the_accepted_writes() {
    let problems = |level: DiskLevel| {
        let mut answers = healthy_three();
        let disk = DiskStatus {
            level: level.into(),
            writes_refused: level != DiskLevel::Ok,
            ..Default::default()
        };
        answers[1].status.as_mut().unwrap().disk = Some(disk);
        ClusterView::new(answers, Some(map(2))).problems()
    };
    assert!(problems(DiskLevel::Ok).is_empty());
    let node = "n2 (127.0.0.1:7402)";
    let low = format!("{node} accepts only deletes: its disk is full up to the reserve");
    assert_eq!(problems(DiskLevel::Low), std::slice::from_ref(&low));
    // An older node, which only reports `writes_refused`.
    assert_eq!(problems(DiskLevel::Unspecified), [low]);
    let critical = format!(
        "{node} rejects all writes, even deletes: its disk is full, so its replicas have stopped \
         until it has space"
    );
    assert_eq!(problems(DiskLevel::Critical), [critical]);
}

#[test]
fn a_dead_node_without_replicas_gets_a_removal_hint() {
    let has_hint = |fourth: NodeResponse, holds_replica: bool| {
        let mut map = map(2);
        map.nodes.push(MapNode { id: 4, ..Default::default() });
        if holds_replica {
            map.meta_replicas = replica_ids(&[1, 2, 4]);
        }
        let view = ClusterView::new([healthy_three(), vec![fourth]].concat(), Some(map));
        view.problems().concat().contains("`kvctl node remove 4`")
    };
    assert!(has_hint(silent(4), false));
    assert!(!has_hint(silent(4), true));
    assert!(!has_hint(answer(4, Vec::new()), false));
    assert!(!has_hint(NodeResponse { refused: true, ..silent(4) }, false));
}

/// Three nodes that all answer, where the first of each pair cannot connect to the second.
fn with_cuts(cuts: &[(usize, u64)]) -> ClusterView {
    let mut answers = healthy_three();
    for &(from, node_id) in cuts {
        let (address, detail) = ("old:1".into(), "refused".into());
        let peer = PeerStatus { node_id, address, detail, ..Default::default() };
        answers[from - 1].status.as_mut().unwrap().peers.push(peer);
    }
    ClusterView::new(answers, Some(map(2)))
}

#[test]
fn broken_links_are_problems_and_use_up_the_tolerance() {
    let critical =
        |view: &ClusterView| Vec::from_iter(view.tolerance().unwrap().0.critical_nodes.into_keys());
    assert_eq!(with_cuts(&[]).tolerance().unwrap().0.node_failures, 1);
    let isolated = with_cuts(&[(1, 2), (3, 2)]);
    let problem = "n2 (127.0.0.1:7402) is cut off from n1 n3 (n1 to n2: refused)";
    assert_eq!(isolated.problems(), [problem]);
    assert_eq!(critical(&isolated), [1, 3]);
    let one_link = with_cuts(&[(1, 3), (3, 1)]);
    assert_eq!((one_link.problems().len(), critical(&one_link)), (2, vec![2]));
    let mut apart = with_cuts(&[(1, 2), (2, 3), (3, 1)]);
    apart.shards[1].unavailable = Some(Unavailability::NoLeader { since: None });
    let problems = apart.problems().concat();
    for part in ["but no link n1-n2 n1-n3 n2-n3)", "from n2 n3", "from n1 n3", "from n1 n2"] {
        assert!(problems.contains(part), "{problems}");
    }
    let (tolerance, causes) = apart.tolerance().unwrap();
    assert_eq!(tolerance.without_quorum, [0, 1, 2].into());
    assert!(causes[0].starts_with("links are down: n1-n2, n1-n3, n2-n3"), "{causes:?}");
}

#[test]
fn a_node_that_answers_but_cannot_replicate_uses_up_the_tolerance() {
    let faults: [fn(&mut GetStatusResponse); 6] = [
        |it| it.live = false,
        |it| it.set_phase(NodePhase::Draining),
        |it| it.disk.get_or_insert_default().set_level(DiskLevel::Critical),
        |it| it.replicas[1].set_health(ReplicaHealth::Installing),
        |it| it.replicas[2] = leader(2, 2, &[1]),
        |it| it.replicas[2] = follower(2, 0),
    ];
    for (number, fault) in faults.into_iter().enumerate() {
        let mut answers = healthy_three();
        fault(answers[1].status.as_mut().unwrap());
        let (tolerance, _) = ClusterView::new(answers, Some(map(2))).tolerance().unwrap();
        assert_eq!(tolerance.node_failures, 0, "fault {number}");
    }
}

#[test]
fn an_outage_begins_when_the_last_replica_loses_its_leader() {
    let answers = [(1, 4), (2, 600)].map(|(node, seconds)| {
        let leaderless_for = Duration::from_secs(seconds).try_into().ok();
        answer(node, vec![ReplicaStatus { leaderless_for, ..follower(1, 0) }])
    });
    let summary = ClusterView::new(answers.into(), Some(map(1))).summary();
    assert!(summary.contains("shard 1 has no leader for 4 s"), "{summary}");
}
