//! Decides from the symptoms when a gray failure begins and ends, and when leaders may return.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::raft::v1::GossipRecord;
use quorate_proto::v1::MemberState;

use super::symptoms::{Comparison, Strength};
use super::{Fault, Faults, Slowness};

/// How long a link or a node's messages must stay faulty.
const LINK_DELAY: Duration = Duration::from_millis(750);
/// How long a node's work must stay slow. Idle peers need this time to find that theirs is too.
const WORK_DELAY: Duration = Duration::from_millis(1_500);
/// No fault begins this soon after a node starts, since its links open one by one.
const START_DELAY: Duration = Duration::from_secs(3);
/// How long a fault must be absent to end.
const END_DELAY: Duration = Duration::from_secs(1);
/// How long leaders stay away after the first occurrence of a fault.
const HOLD_MIN: Duration = Duration::from_secs(10);
/// The same at most. A fault that was absent for this long does not count as recurring.
const HOLD_MAX: Duration = Duration::from_secs(300);

/// The history of the faults that one node has seen. It reads no clock.
#[derive(Debug, Default)]
pub struct FaultTracker {
    now: Duration,
    members: BTreeMap<u64, Member>,
    comparison: Comparison,
    /// Since when each symptom has been strong.
    symptoms: BTreeMap<Fault, Duration>,
    confirmed: BTreeMap<Fault, History>,
}

#[derive(Clone, Copy, Debug)]
struct Member {
    version: u64,
    is_alive: bool,
    /// When its process was first seen.
    started: Duration,
    /// When it last started or refuted a suspicion.
    returned: Duration,
}

#[derive(Clone, Copy, Debug)]
struct History {
    is_active: bool,
    slowness: Slowness,
    last_active: Duration,
    /// When any symptom was last seen. The hold counts from here.
    last_seen: Duration,
    hold: Duration,
}

impl FaultTracker {
    /// Advances time by `elapsed`, and returns the faults without [`Faults::unreachable`].
    pub fn observe<'a>(
        &mut self,
        records: impl IntoIterator<Item = &'a GossipRecord>,
        elapsed: Duration,
    ) -> Faults {
        self.now += elapsed;
        let (now, records) = (self.now, Vec::from_iter(records));
        self.update_members(&records);
        let found = self.comparison.find(&records, now);
        let strong = found.iter().filter(|(_, (strength, _))| *strength == Strength::Strong);
        let since = |fault: &Fault| (*fault, self.symptoms.get(fault).copied().unwrap_or(now));
        self.symptoms = strong.map(|(fault, _)| since(fault)).collect();

        for (fault, (strength, slowness)) in found {
            if self.has_lasted(fault, slowness) {
                self.begin(fault);
            }
            let Some(known) = self.confirmed.get_mut(&fault) else { continue };
            if known.is_active && strength >= Strength::Weak {
                (known.last_active, known.slowness) = (now, slowness);
            }
            // A brief symptom extends the hold, but does not start a new one.
            if known.is_active || known.is_held(now) {
                known.last_seen = now;
            }
        }
        self.confirmed.retain(|_, it| now - it.last_seen < HOLD_MAX);
        let mut faults = Faults::default();
        for (&fault, history) in &mut self.confirmed {
            history.is_active &= now - history.last_active < END_DELAY;
            if history.is_active {
                faults.active.insert(fault);
                if let Fault::SlowNode(node) = fault {
                    faults.slow.insert(node, history.slowness);
                }
            } else if history.is_held(now) {
                faults.recent.insert(fault);
            }
        }
        faults
    }

    fn update_members(&mut self, records: &[&GossipRecord]) {
        let (now, before) = (self.now, std::mem::take(&mut self.members));
        for record in records {
            let (version, is_alive) = (record.version, record.state() == MemberState::Alive);
            let mut member = Member { version, is_alive, started: now, returned: now };
            match before.get(&record.node_id) {
                Some(known) if known.version >> 32 == version >> 32 => {
                    member.started = known.started;
                    if known.version == version && known.is_alive {
                        member.returned = known.returned;
                    }
                }
                // It crashed, and restarted before its silence showed.
                Some(known) if known.is_alive => {
                    let history = self.begin(Fault::SlowNode(record.node_id));
                    history.is_active = false;
                }
                Some(_) | None => {}
            }
            self.members.insert(record.node_id, member);
        }
    }

    fn has_lasted(&self, fault: Fault, slowness: Slowness) -> bool {
        let is_work = matches!(fault, Fault::SlowNode(_)) && !slowness.is_unresponsive;
        let delay = if is_work { WORK_DELAY } else { LINK_DELAY };
        let is_settled = |(node, member): (&u64, &Member)| {
            let since =
                if matches!(fault, Fault::Link(..)) { member.returned } else { member.started };
            !fault.affects(*node) || self.now - since >= START_DELAY
        };
        self.symptoms.get(&fault).is_some_and(|since| self.now - *since >= delay)
            && self.members.iter().all(is_settled)
    }

    /// Makes a fault active. Each recurrence doubles the hold, and makes it outlast the interval
    /// since the previous occurrence.
    fn begin(&mut self, fault: Fault) -> &mut History {
        let (now, slowness) = (self.now, Slowness::default());
        let first =
            History { is_active: true, slowness, last_active: now, last_seen: now, hold: HOLD_MIN };
        let known = self.confirmed.entry(fault).or_insert(first);
        if !known.is_active {
            let hold = (2 * known.hold).max((now - known.last_active) * 3 / 2);
            *known = History { hold: hold.min(HOLD_MAX), ..first };
        }
        known
    }
}

impl History {
    fn is_held(&self, now: Duration) -> bool {
        now - self.last_seen < self.hold
    }
}
