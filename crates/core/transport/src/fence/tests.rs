//! Liveness reports can evict a process, but only the process itself can change a mark.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::*;
use crate::liveness::REPORT_LIFETIME;
use crate::peer_marks::{PeerMarkMap, PeerMarkStore, StoredPeerMarks};

const NODE: Incarnation = Incarnation(7);
const REPORTER: NodeId = NodeId(2);

struct Nowhere;

impl PeerMarkStore for Nowhere {
    fn save(&self, _memories: &PeerMarkMap) {}
}

/// A process as it describes itself, and when it began.
#[derive(Clone, Copy)]
struct Proc {
    peer_mark: PeerMark,
    began: Instant,
}

fn peer_mark(boot_counter: u64, start: u64, log_sequence: u64) -> PeerMark {
    PeerMark { boot_counter, start: StartId(start), log_sequence }
}

/// Node 3, as node 1 knows it.
struct Scene {
    fence: watch::Sender<ProcessFence>,
    peer_marks: Arc<PeerMarks>,
    now: Instant,
}

impl Scene {
    fn new() -> Self {
        let store: Arc<dyn PeerMarkStore> = Arc::new(Nowhere);
        let stored = StoredPeerMarks { peer_marks: PeerMarkMap::default(), store };
        let peer_marks = PeerMarks::start(stored).unwrap();
        Self {
            fence: ProcessFence::new(NODE, "three:1", &peer_marks),
            peer_marks,
            now: Instant::now(),
        }
    }

    fn pass(&mut self, ms: u64) {
        self.now += Duration::from_millis(ms);
    }

    /// A process that begins now.
    fn process(&self, boot_counter: u64, start: u64, log_sequence: u64) -> Proc {
        Proc { peer_mark: peer_mark(boot_counter, start, log_sequence), began: self.now }
    }

    fn decide(&self, process: Proc, at_known_address: bool) -> FenceDecision {
        let PeerMark { boot_counter, start, log_sequence } = process.peer_mark;
        let uptime = self.now - process.began;
        let hello = PeerHello {
            node: NodeId(3),
            incarnation: NODE,
            boot_counter,
            start,
            log_sequence,
            uptime,
            map_epoch: 0,
            wire_versions: (1, 1),
            feature_version: 1,
            holds_cluster_version: false,
            build: String::new(),
            peer_address: String::new(),
            client_address: String::new(),
            name: String::new(),
            labels: BTreeMap::new(),
            etcd_urls: BTreeMap::new(),
        };
        let mut decision = None;
        self.fence.send_modify(|fence| {
            decision =
                Some(fence.decide(&hello, at_known_address, &self.peer_marks, uptime, self.now));
        });
        decision.unwrap()
    }

    fn accept(&self, process: Proc) {
        assert!(
            matches!(self.decide(process, true), FenceDecision::Accepted),
            "{:?}",
            process.peer_mark
        );
    }

    /// The reporter lists this process, which it accepted when it began.
    fn report(&self, process: Proc) {
        let accepted = Some(PastInstant::ago(self.now - process.began, self.now));
        let (start, address) = (process.peer_mark.start, "three:1".to_owned());
        self.list(Some(LivenessReport {
            by: REPORTER,
            received_at: self.now,
            lifetime: REPORT_LIFETIME,
            process: PeerProcess { incarnation: NODE, start, address, accepted },
            peer_mark: process.peer_mark,
        }));
    }

    fn list(&self, report: Option<LivenessReport>) {
        self.fence.send_modify(|fence| {
            fence.record_report(REPORTER, report, self.now);
        });
    }

    fn end(&self) {
        self.fence.send_modify(|fence| assert!(fence.connection_closed()));
    }

    fn is_dropped(&self, process: Proc) -> bool {
        self.fence.borrow().eviction(process.peer_mark.start).is_some()
    }

    fn remembered(&self) -> PeerMark {
        self.peer_marks.get(NODE).unwrap()
    }

    /// The first process, and the one after it, which has promised more and is connected.
    fn restarted() -> (Self, Proc, Proc) {
        let mut scene = Self::new();
        let first = scene.process(1, 1, 50);
        scene.accept(first);
        scene.pass(10_000);
        scene.end();
        scene.pass(500);
        let next = scene.process(2, 2, 60);
        scene.accept(next);
        (scene, first, next)
    }
}

#[test]
fn a_late_report_of_the_process_before_ends_no_connection_of_the_next() {
    let (mut scene, first, next) = Scene::restarted();
    scene.pass(1_000);
    scene.report(first);
    assert!(!scene.is_dropped(next));
    assert_eq!(scene.remembered(), next.peer_mark);
    scene.list(None);
    scene.end();
    scene.accept(next);
}

#[test]
fn a_wrong_report_erases_nothing_that_is_remembered() {
    let (mut scene, first, next) = Scene::restarted();
    scene.pass(60_000);
    scene.report(first);
    assert!(scene.is_dropped(next));
    scene.end();
    assert_eq!(scene.remembered(), next.peer_mark, "its numbers stay");
    let older = scene.process(2, 9, 55);
    assert!(
        matches!(scene.decide(older, true), FenceDecision::RolledBack(_)),
        "it has promised more"
    );
    assert!(matches!(scene.decide(next, true), FenceDecision::DuplicateElsewhere(..)));
    scene.list(None);
    assert!(
        matches!(scene.decide(older, true), FenceDecision::RolledBack(_)),
        "it has promised more"
    );
    // It is the process that was accepted last, and waits for no look at another place.
    assert!(matches!(scene.decide(next, false), FenceDecision::Accepted));
}

#[test]
fn an_older_copy_that_was_accepted_elsewhere_does_not_count() {
    let mut scene = Scene::new();
    let first = scene.process(5, 1, 50);
    scene.accept(first);
    // The reporter remembers nothing, and takes it at its word.
    let older = scene.process(3, 9, 40);
    scene.pass(60_000);
    scene.end();
    let next = scene.process(6, 2, 60);
    scene.accept(next);
    scene.pass(60_000);
    scene.report(older);
    assert!(!scene.is_dropped(next));
    assert!(!matches!(scene.decide(older, true), FenceDecision::Accepted));
    assert_eq!(scene.remembered(), next.peer_mark);
}

#[test]
fn an_original_is_held_to_its_own_numbers_once_it_is_found_in_its_place() {
    let (mut scene, original, copy) = Scene::restarted();
    scene.pass(60_000);
    let waits =
        |decision| matches!(decision, FenceDecision::Duplicate(_) | FenceDecision::NeedsProbe(_));
    // Without a report it may be an older copy that never was accepted anywhere.
    assert!(waits(scene.decide(original, true)));
    scene.report(original);
    assert!(waits(scene.decide(original, true)), "its copy is connected");
    scene.end();
    assert_eq!(scene.remembered(), copy.peer_mark);
    assert!(waits(scene.decide(original, false)), "its Hello may be old");
    assert_eq!(scene.remembered(), copy.peer_mark);
    scene.accept(original);
    assert_eq!(scene.remembered(), original.peer_mark);
    assert!(matches!(scene.decide(copy, true), FenceDecision::Duplicate(_)));
}
