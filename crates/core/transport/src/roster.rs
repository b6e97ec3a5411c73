//! The list of live processes on the wire. A stream carries it in full when it has changed, and
//! otherwise a *repeat* of a few bytes, from which the receiver restores it.

use std::time::Instant;

use quorate_proto::raft::v1 as wire;

use super::pace::Pace;

/// Ages are sent in whole milliseconds, so sums of them may be off by this much.
const ROUNDING_MS: u64 = 2;

/// The processes that this node is connected to, sorted by node, with their ages at `made_at`.
pub(super) struct Roster {
    pub made_at: Instant,
    pub processes: Vec<wire::LiveProcess>,
    /// Equal for two rosters only if the later one merely repeats the earlier.
    version: u64,
}

impl Roster {
    pub fn new(processes: Vec<wire::LiveProcess>, made_at: Instant, last: Option<&Self>) -> Self {
        let mut roster = Self { made_at, processes, version: 0 };
        if let Some(last) = last {
            roster.version = last.version + u64::from(!roster.repeats(last));
        }
        roster
    }

    /// Log sequences are not compared; `liveness` explains why they need not be current.
    fn repeats(&self, last: &Self) -> bool {
        let passed_ms = last.age_ms(self.made_at);
        self.processes.len() == last.processes.len()
            && self.processes.iter().zip(&last.processes).all(|(new, old)| {
                // The start id fixes the incarnation, the boot counter and the address.
                (new.node_id, new.start_id) == (old.node_id, old.start_id)
                    && new.taken_ms.abs_diff(old.taken_ms.saturating_add(passed_ms)) <= ROUNDING_MS
            })
    }

    fn age_ms(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.made_at).as_millis() as u64
    }
}

/// The version of the last full list on an outgoing stream, and when it was sent.
#[derive(Default)]
pub(super) struct RosterEncoder(Option<(u64, Instant)>);

impl RosterEncoder {
    /// `pace` is `None` for a peer that needs the full list every time.
    pub fn encode(
        &mut self,
        roster: &Roster,
        pace: Option<Pace>,
        now: Instant,
    ) -> wire::LiveProcesses {
        let interval_ms = pace.map_or(0, |pace| pace.interval().as_millis() as u64);
        let mut live = wire::LiveProcesses { interval_ms, ..Default::default() };
        match self.0 {
            Some((version, sent_at)) if pace.is_some() && version == roster.version => {
                live.repeated_after_ms = Some((now - sent_at).as_millis() as u64);
            }
            _ => {
                self.0 = Some((roster.version, now));
                live.processes.clone_from(&roster.processes);
                add_age(&mut live.processes, roster.age_ms(now));
            }
        }
        live
    }
}

/// The last list on an incoming stream.
#[derive(Default)]
pub(super) struct RosterDecoder {
    processes: Option<Vec<wire::LiveProcess>>,
    /// What repeats have added to its ages.
    added_ms: u64,
}

impl RosterDecoder {
    /// Returns the list that `live` holds or repeats, sorted by node, or `None` if there is none to
    /// repeat.
    pub fn decode(&mut self, mut live: wire::LiveProcesses) -> Option<&[wire::LiveProcess]> {
        if let Some(after_ms) = live.repeated_after_ms {
            add_age(self.processes.as_mut()?, after_ms.saturating_sub(self.added_ms));
            self.added_ms = after_ms;
        } else {
            live.processes.sort_by_key(|process| process.node_id);
            for process in &mut live.processes {
                // A slice would keep the stream's whole receive buffer alive.
                process.incarnation = process.incarnation.to_vec().into();
            }
            *self = Self { processes: Some(live.processes), added_ms: 0 };
        }
        self.processes.as_deref()
    }
}

fn add_age(processes: &mut [wire::LiveProcess], ms: u64) {
    for process in processes {
        process.taken_ms = process.taken_ms.saturating_add(ms);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_changes_are_sent_in_full_and_the_receiver_restores_every_list() {
        // The start id and age of each process, second by second, and whether that is a change.
        let steps: [(&[(u64, u64)], bool); 9] = [
            (&[(7, 500)], true),
            (&[(7, 1_500)], false),
            (&[(7, 2_500)], false),
            (&[(7, 3_500), (8, 0)], true),
            (&[(7, 4_500), (8, 1_000)], false),
            (&[(7, 5_500), (9, 2_000)], true),
            (&[(7, 100), (9, 3_000)], true),
            (&[], true),
            (&[], false),
        ];
        for pace in [Some(Pace::FULL), None] {
            let (mut encoder, mut decoder) = (RosterEncoder::default(), RosterDecoder::default());
            let (mut now, mut last) = (Instant::now(), None);
            for (listed, is_change) in steps {
                now += Duration::from_secs(1);
                let processes = listed.iter().zip(1..).map(|(&(start_id, taken_ms), node_id)| {
                    wire::LiveProcess { node_id, start_id, taken_ms, ..Default::default() }
                });
                let roster = Roster::new(processes.collect(), now, last.as_ref());
                let live = encoder.encode(&roster, pace, now);
                let is_full = is_change || pace.is_none();
                assert_eq!(live.processes.len(), if is_full { listed.len() } else { 0 });
                assert_eq!(RosterDecoder::default().decode(live.clone()).is_some(), is_full);
                assert_eq!(decoder.decode(live), Some(&roster.processes[..]));
                last = Some(roster);
            }
        }
    }
}
