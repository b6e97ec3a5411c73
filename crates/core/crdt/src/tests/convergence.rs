//! Random histories of every type, compared with the oracle after each step.

use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use quorate_proto::v1::{CrdtType, ListKeysRequest, Reason, crdt_change};

use super::site::{Site, change, sites, with};
use crate::oracle::{Action, Content, Ids, Op, Oracle};
use crate::{Command, Dot, Refusal, Update};

const KEYS: [Bytes; 2] = [Bytes::from_static(b"k"), Bytes::from_static(b"k\0")];

#[derive(Clone, Debug)]
enum Step {
    Update { amount: i64, members: &'static [&'static str], now_ms: u64, read_at: Option<usize> },
    Transfer { to: u64 },
    Receive { from: usize },
    Settle { count: usize },
    Restart,
}

fn step() -> impl Strategy<Value = Step> {
    let members = prop::sample::select(vec![&["a"][..], &["b"], &["b", "a"], &[""]]);
    let update = (-3..7i64, members, 0..3u64, prop::option::of(0..3usize)).prop_map(
        |(amount, members, now_ms, read_at)| Step::Update { amount, members, now_ms, read_at },
    );
    prop_oneof![
        6 => update,
        1 => (1..4u64).prop_map(|to| Step::Transfer { to }),
        8 => (0..30usize).prop_map(|from| Step::Receive { from }),
        2 => (0..20usize).prop_map(|count| Step::Settle { count }),
        1 => Just(Step::Restart),
    ]
}

struct History {
    sites: [Site; 3],
    visible: [Ids; 3],
    /// Each update, with what its writer saw.
    updates: Vec<(Arc<Update>, Ids)>,
    oracle: Oracle,
}

/// Picks an action that suits the type, as a request and for the oracle.
fn action(crdt_type: CrdtType, amount: i64, id: usize) -> (crdt_change::Action, Action) {
    use crdt_change::Action::{Add, Increment, Put, Remove};
    match crdt_type {
        CrdtType::Counter | CrdtType::Bounded => (Increment(amount), Action::Increment(amount)),
        CrdtType::GrowCounter => (Increment(amount.abs()), Action::Increment(amount.abs())),
        _ if amount < 0 && crdt_type != CrdtType::GrowSet => (Remove(true), Action::Remove),
        CrdtType::Set | CrdtType::GrowSet => (Add(true), Action::Add),
        _ => (Put(id.to_string().into()), Action::Put(id.to_string().into())),
    }
}

impl History {
    fn run(&mut self, at: usize, key: &Bytes, step: &Step) {
        let site = &mut self.sites[at];
        match *step {
            Step::Update { amount, members, now_ms, read_at } => {
                site.now_ms = now_ms;
                self.update(at, key, amount, members, read_at);
            }
            Step::Transfer { to } => {
                if let Some(it) = site.view().prepare_transfer(key, at as u64 + 1, to, 2).unwrap() {
                    let update = site.issue(key.clone(), vec![it]);
                    self.record(at, update, Vec::new());
                }
            }
            Step::Receive { from } => {
                let count = self.updates.len();
                (0..count).any(|it| self.deliver(at, (from + it) % count));
            }
            Step::Settle { count } => {
                let updates = site.journal.0.iter().take(count).cloned().collect();
                site.apply(&Command::Settle(updates)).unwrap();
            }
            Step::Restart => site.restart(),
        }
    }

    fn update(
        &mut self,
        at: usize,
        key: &Bytes,
        amount: i64,
        members: &[&str],
        read_at: Option<usize>,
    ) {
        let crdt_type = self.sites[at].schema.crdt_type;
        let (request, action) = action(crdt_type, amount, self.updates.len());
        let members = match crdt_type {
            _ if !crate::schema::has_members(crdt_type) => &[""],
            _ if members == [""] && action != Action::Remove => &["a"],
            _ => members,
        };
        let (mut changes, mut expected) = (Vec::new(), Vec::new());
        for member in members {
            let read = read_at.and_then(|reader| {
                let mut entries = self.sites[reader].read(key.clone()).entries.into_iter();
                Some((
                    entries.find(|it| it.member == member)?.context,
                    self.visible[reader].clone(),
                ))
            });
            let (context, read) = read.filter(|it| !it.0.is_empty()).unzip();
            for id in read.iter().flatten() {
                self.deliver(at, *id);
            }
            changes.push(with(&context.unwrap_or_default(), change(member, request.clone())));
            expected.push((member.to_string().into(), action.clone(), read));
        }
        match self.sites[at].try_update(key.clone(), changes) {
            Ok(update) => self.record(at, update, expected),
            Err(Refusal::NeedsRights { .. }) => assert_eq!(crdt_type, CrdtType::Bounded),
            Err(Refusal::Failed(it)) => assert_eq!(it.reason(), Reason::TooManySiblings),
        }
    }

    fn record(
        &mut self,
        at: usize,
        update: Arc<Update>,
        changes: Vec<(Bytes, Action, Option<Ids>)>,
    ) {
        assert!(update.encode().len() <= update.size());
        let Dot { origin, sequence } = update.dot;
        let rank = (origin.writer, origin.generation, origin.nonce, sequence);
        let (past, now_ms) = (self.visible[at].clone(), self.sites[at].now_ms);
        let op = Op { key: update.key.clone(), past: past.clone(), now_ms, rank, changes };
        self.visible[at].insert(self.oracle.record(op));
        self.updates.push((update, past));
    }

    /// Offers an update, which must be taken exactly if it is new and its causal past is present.
    fn deliver(&mut self, at: usize, id: usize) -> bool {
        let (update, past) = &self.updates[id];
        let is_due = past.is_subset(&self.visible[at]) && self.visible[at].insert(id);
        assert_eq!(self.sites[at].receive(update), is_due);
        is_due
    }

    fn check(&mut self, at: usize) {
        let site = &mut self.sites[at];
        let mut values = KEYS.map(|key| site.read(key)).to_vec();
        for value in &values {
            let expected = self.oracle.content(&value.key, &self.visible[at]);
            assert_eq!(Content::from(value), expected, "{:?}", site.schema);
            let is_negative = expected.counter.is_some_and(|(value, ..)| value < 0);
            assert!(!is_negative || site.schema.crdt_type == CrdtType::Counter);
        }
        values.retain(|value| Content::from(value) != Content::default());
        let listed = site.view().list(&ListKeysRequest { entries: 9, ..Default::default() });
        assert_eq!(listed.unwrap().0, values);
    }
}

proptest! {
    #[test]
    fn any_causal_order_gives_the_oracles_state(
        crdt_type in 1..=8i32,
        steps in prop::collection::vec((0..3usize, prop::bool::weighted(0.2), step()), 10..50),
    ) {
        let crdt_type = CrdtType::try_from(crdt_type).unwrap();
        let (sites, oracle) = (sites(crdt_type), Oracle::new(crdt_type));
        let mut history = History { sites, oracle, visible: Default::default(), updates: vec![] };
        for (at, key, step) in steps {
            history.run(at, &KEYS[usize::from(key)], &step);
            history.check(at);
        }
        for at in 0..3 {
            for id in 0..history.updates.len() {
                history.deliver(at, id);
            }
            history.sites[at].settle();
            history.check(at);
            let (first, site) = (&history.sites[0], &history.sites[at]);
            prop_assert_eq!((&site.rows, &site.ledger), (&first.rows, &first.ledger));
            prop_assert!(site.ledger.overspent == 0 && site.ledger.heads.dots().len() <= 3);
        }
    }
}
