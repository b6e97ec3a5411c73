//! Costs that must not depend on the size of a set or a backlog.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_proto::v1::CrdtType;

use super::clients::{KEY, add, increment, parse};
use super::world::World;
use crate::replica::Pinned;
use crate::{Malformed, MemoryRows, Rows, RowsMut, cell_key};

/// Rows that call a function for each row that is accessed.
pub struct Watched<F> {
    rows: MemoryRows,
    on_access: F,
}

impl<F: FnMut()> Watched<F> {
    pub fn pin(pinned: Pinned<MemoryRows>, on_access: F) -> Pinned<Self> {
        let Pinned { schema, index, ledger, rows } = pinned;
        Pinned { schema, index, ledger, rows: Self { rows, on_access } }
    }
}

impl<F: FnMut()> Rows for Watched<F> {
    type Error = Malformed;

    fn get(&mut self, row_key: &[u8]) -> Result<Option<Bytes>, Malformed> {
        (self.on_access)();
        Rows::get(&mut self.rows, row_key)
    }

    fn scan(
        &mut self,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], Bytes) -> ControlFlow<()>,
    ) -> Result<(), Malformed> {
        self.rows.scan(start, end, &mut |row_key, row| {
            (self.on_access)();
            visit(row_key, row)
        })
    }
}

impl<F: FnMut()> RowsMut for Watched<F> {
    fn put(&mut self, row_key: &[u8], row: Vec<u8>) -> Result<(), Malformed> {
        (self.on_access)();
        self.rows.put(row_key, row)
    }

    fn delete(&mut self, row_key: &[u8]) -> Result<(), Malformed> {
        (self.on_access)();
        self.rows.delete(row_key)
    }
}

/// Returns the row accesses to accept and settle an add, and the size of its record.
fn cost_of_an_add(members: u32) -> (usize, usize) {
    let mut world = World::of(CrdtType::Set);
    world.update(1, add("first"));
    world.finish();
    let mut pinned = world.pin(1);
    let (_, row) = pinned.rows.pop_first().unwrap();
    let row_keys = (0..members).map(|member| cell_key::encode(&KEY, &member.to_be_bytes()));
    pinned.rows = row_keys.map(|row_key| (row_key, row.clone())).collect();

    let mut accesses = 0;
    let mut pinned = Watched::pin(pinned, || accesses += 1);
    let (replica, changes) = (world.replica(1), parse(world.schema, &KEY, &[add("new")]));
    let staged = replica.write(&mut pinned, &changes, 0).unwrap().value;
    replica.synced(staged.position);
    let settle = replica.next_settle(usize::MAX).unwrap();
    let ledger = Arc::make_mut(&mut pinned.ledger);
    ledger.apply(&settle, pinned.index + 1, &mut pinned.rows).unwrap().unwrap();
    assert_eq!(pinned.rows.rows.len(), members as usize + 1);
    (accesses, staged.update.encode().len())
}

#[test]
#[ignore = "full tier"]
fn an_add_costs_the_same_in_a_set_of_a_million() {
    let cost = cost_of_an_add(1_000_000);
    assert_eq!(cost, cost_of_an_add(1));
    assert_eq!(cost.0, 3);
}

#[test]
#[ignore = "full tier"]
fn a_hot_cell_stays_cheap_while_its_backlog_grows_and_settles() {
    for (crdt_type, change) in [(CrdtType::Bounded, increment(1)), (CrdtType::Set, add("a"))] {
        let world = World::of(crdt_type);
        let (replica, mut pinned) = (world.replica(1), world.pin(1));
        let member = change.member.clone();
        let changes = parse(world.schema, &KEY, &[change]);
        let write = |pinned: &mut Pinned<MemoryRows>| {
            replica.synced(replica.write(pinned, &changes, 0).unwrap().value.position);
        };
        // The fastest of many attempts does not depend on the load of the machine.
        let fastest_cycle = |pinned: &mut Pinned<MemoryRows>| -> Duration {
            let cycles = (0..500).map(|_| {
                let started = Instant::now();
                write(pinned);
                assert!(replica.push(2, 1).is_some());
                let settle = replica.next_settle(1).unwrap();
                pinned.index += 1;
                let ledger = Arc::make_mut(&mut pinned.ledger);
                ledger.apply(&settle, pinned.index, &mut pinned.rows).unwrap().unwrap();
                replica.read(pinned, |view| view.cell(&KEY, &member)).unwrap();
                assert_eq!(replica.collect(0), 1);
                started.elapsed()
            });
            cycles.min().unwrap()
        };
        let empty = fastest_cycle(&mut pinned);
        (0..200_000).for_each(|_| write(&mut pinned));
        let loaded = fastest_cycle(&mut pinned);
        println!("{crdt_type:?}: {empty:?} without a backlog, {loaded:?} with 200,000 updates");
        assert_eq!(replica.status().unsettled, 200_000);
        assert!(loaded < 5 * empty);
    }
}
