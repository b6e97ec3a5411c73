//! Random writes, transactions, leases and trims, through splits and merges.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use quorate_proto::raft::v1::{Command, command::Action};
use quorate_proto::version::LEASE_TIMER_LEVEL;
use quorate_storage::RowKind;
use quorate_testkit::tier::sample;

use super::build::{SMALL, START_MS, Shard, add, delete, put, write};
use super::build_history::{
    HIGH, LOW, TTL_MS, at_version, at_version_6, attach, detach, expire_lease, grant, record,
    renew, revoke, separate, trim,
};
use super::build_txn::{clears, expire, prepare, program, resolve, sets, span, txn, with_ttl};
use super::model::history::History;
use crate::{CommandResponse, LogTime, leases};

const KEYS: &[&str] = &["a", "c", "n", "z"];
const LEASES: &[u64] = &[LOW, HIGH];

#[derive(Clone, Debug)]
enum Event {
    /// A command for the first or the last shard.
    Run {
        command: Box<Command>,
        is_last: bool,
    },
    /// Commits the prepared attempt in every shard, which deletes or sets its keys.
    Commit(Option<&'static str>),
    Wait(u64),
    SplitOrMerge,
}

/// Commands of all kinds that change the history, leases or value rows, except those of two-phase
/// commit.
pub fn random_command() -> impl Strategy<Value = Command> {
    let (keys, ids) = (prop::sample::select(KEYS), prop::sample::select(LEASES));
    (0..39u8, keys, ids, 1..3_000u64).prop_map(|(choice, key, id, ms)| match choice {
        0..3 => write(vec![put(key, ms.to_string())]),
        3..6 => write(vec![delete(key)]),
        6 => write(vec![add(key, 1)]),
        7 => txn(&program([clears(key, ""), sets("n", "2")])),
        8 => with_ttl(put(key, "3"), 1_000, 1),
        9 => expire(key, ms),
        10..13 => attach(key, id),
        13..15 => grant(id, ms),
        15 => renew(id, "ann", ms),
        16 => revoke(id, ""),
        17 => expire_lease(id, ms),
        18 => detach(id),
        19 => trim(LogTime::from_millis(START_MS + ms), 0),
        20 => trim(LogTime(0), ms / 10),
        21..26 => at_version_6(write(vec![put(key, format!("{ms:600}"))])),
        26 => at_version_6(txn(&program([clears("", key), sets(key, &format!("{ms:600}"))]))),
        27 => write(vec![put(key, format!("{ms:600}"))]),
        28 => separate(&[key]),
        29..33 => with_ttl(super::build::set_ttl(key), ms / 1_000 * 1_000, 1),
        33 => at_version(7, grant(id, ms)),
        34 => at_version(7, renew(id, "ann", ms)),
        35 => at_version(7, expire_lease(id, ms)),
        _ => record(ms > 300, 1),
    })
}

fn random_event() -> impl Strategy<Value = Event> {
    let prepares = prop::sample::select(KEYS).prop_map(|key| prepare(1, [sets(key, "")]));
    let commands = prop_oneof![12 => random_command(), 1 => prepares].prop_map(Box::new);
    let runs = (commands, any::<bool>());
    prop_oneof![
        20 => runs.prop_map(|(command, is_last)| Event::Run { command, is_last }),
        2 => prop::option::of(Just("4")).prop_map(Event::Commit),
        2 => (0..1_000u64).prop_map(Event::Wait),
        1 => Just(Event::SplitOrMerge),
    ]
}

#[derive(Default)]
struct Oracle {
    history: History,
    /// The deadlines of the live leases.
    alive: BTreeMap<u64, u64>,
}

impl Oracle {
    fn run(&mut self, shard: &mut Shard, command: &Command) {
        let (before, point) = (shard.records(), shard.watermark().history.compacted);
        let response = shard.run(command.clone());
        assert!(shard.watermark().history.compacted >= point);
        self.history.observe(&before, command, shard);
        let (Some(Action::Lease(change)), CommandResponse::Leases(response)) =
            (&command.action, response)
        else {
            return;
        };
        let (now, alive) = (command.clock_ms, &mut self.alive);
        if response.granted == [leases::LeaseResult::Done { ttl_ms: TTL_MS }] {
            alive.entry(change.grant[0].id).or_insert(now + TTL_MS);
        }
        for claim in &change.renew {
            let step = u64::from(command.feature_level >= LEASE_TIMER_LEVEL);
            alive.entry(claim.id).and_modify(|at| *at = (now + TTL_MS).max(*at + step));
        }
        let is_revoked = |id: &u64| change.revoke.iter().any(|claim| claim.id == *id);
        alive.retain(|id, at| !is_revoked(id) && (*at > now || !change.expire.contains(id)));

        let (span, watermark) = (&shard.machine.ownership().unwrap().span, shard.watermark());
        let ends = |id: u64| {
            let is_named =
                is_revoked(&id) || change.expire.contains(&id) || change.detach.contains(&id);
            is_named && !(alive.contains_key(&id) && span.contains(&leases::home_key(id)))
        };
        let mut kept = before;
        kept.retain(|key, record| !record.lease.is_some_and(ends) || watermark.is_locked(key));
        assert_eq!(shard.records(), kept);
    }

    fn check(&self, shards: &[Shard]) {
        let mut alive = BTreeMap::new();
        for shard in shards {
            self.history.check(shard);
            let stored = leases::list(&shard.rows, 0, 0, 9).unwrap();
            let indexed = stored.iter().filter(|it| it.is_indexed);
            let due = BTreeSet::from_iter(indexed.map(|it| [it.deadline_ms, it.id]));
            let rows = shard.rows.of_kind(RowKind::Lease).skip(stored.len());
            let index = rows.map(|row| leases::numbers_of::<2>(&row.unwrap().0).unwrap());
            assert_eq!(BTreeSet::from_iter(index), due);
            alive
                .extend(stored.iter().filter(|it| it.is_alive()).map(|it| (it.id, it.deadline_ms)));

            let mut attached = BTreeSet::new();
            for id in leases::attached_leases(&shard.rows, 0, 0, 9).unwrap() {
                let keys = leases::attached_keys(&shard.rows, 0, id, 9).unwrap();
                attached.extend(keys.into_iter().map(|key| (id, key)));
            }
            let leased = shard.records().into_iter().filter_map(|(key, it)| Some((it.lease?, key)));
            assert_eq!(attached, BTreeSet::from_iter(leased));
        }
        assert_eq!(alive, self.alive);
    }
}

fn split_or_merge(parents: &[Shard]) -> Vec<Shard> {
    let bounds: &[_] = if parents.len() == 1 { &[("", "m"), ("m", "")] } else { &[("", "")] };
    let parents = Vec::from_iter(parents);
    bounds.iter().map(|(start, end)| Shard::child(6, span(start, end), &parents)).collect()
}

fn run(events: Vec<Event>) {
    let (mut shards, mut oracle) = (vec![Shard::new(SMALL)], Oracle::default());
    shards[0].accepts(record(true, 1));
    for event in events {
        match event {
            Event::Run { command, is_last } => {
                let at = if is_last { shards.len() - 1 } else { 0 };
                oracle.run(&mut shards[at], &command);
            }
            Event::Commit(value) => {
                for shard in &mut shards {
                    // As early as possible, so that it falls among changes that are recorded.
                    let latest = shard.watermark().intents.exclusive_stamps(b"", b"").max();
                    let writes = Vec::from_iter(KEYS.iter().map(|key| (*key, value)));
                    oracle.run(shard, &resolve(1, latest.unwrap_or_default().next(), &writes));
                }
            }
            Event::Wait(ms) => {
                oracle.check(&shards);
                shards.iter_mut().for_each(|shard| shard.now_ms += ms);
            }
            Event::SplitOrMerge => shards = split_or_merge(&shards),
        }
    }
    oracle.check(&shards);
    for shard in &mut shards {
        shard.accepts(record(false, 1));
        shard.accepts(trim(LogTime(0), 0));
        assert_eq!(shard.count(RowKind::Change) + shard.count(RowKind::Deletion), 0);
        assert_eq!(shard.watermark().history.oldest, None);
        for key in KEYS {
            shard.run(separate(&[key]));
        }
        let large = shard.records().into_values().filter(|it| it.value.len() == 600).count();
        assert_eq!(shard.count(RowKind::Value), large, "only the current values remain");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sample(48, 256)))]

    #[test]
    fn history_and_leases_match_the_model(events in prop::collection::vec(random_event(), 1..90)) {
        run(events);
    }
}
