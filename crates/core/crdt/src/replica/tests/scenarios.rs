//! Schedules that random runs rarely produce, and properties that they do not check.

use quorate_proto::v1::CrdtType;

use super::clients::{KEY, add, increment, parse, remove};
use super::costs::Watched;
use super::world::World;
use crate::Command;
use crate::apply::ERASE_PAGE_ROWS;
use crate::limits::{CHANGES_MAX, ORIGINS_KEPT};
use crate::replica::{Error, RETAINED_BYTES};

#[test]
fn a_replaced_writer_is_not_a_copy() {
    let mut world = World::of(CrdtType::Counter);
    let dot = world.update(1, increment(1));
    world.gossip(1, 2);
    assert_eq!([2, 3].map(|replaced| world.replica(1).copies(dot, |id| id == replaced)), [1, 2]);
}

#[test]
fn writers_converge_without_a_leader_or_the_origin() {
    let mut world = World::of(CrdtType::Counter);
    world.leader = None;
    let dot = world.update(1, increment(1));
    assert_eq!(world.replica(1).copies(dot, |_| false), 1);
    world.gossip(1, 2);
    assert_eq!(world.replica(1).copies(dot, |_| false), 2);
    assert_eq!(world.replica(2).push(3, usize::MAX), None, "the origin normally sends it");
    world.isolate(1);
    world.update(3, increment(10));
    world.quiesce();
    assert_eq!([1, 2, 3].map(|writer| world.value(writer)), [1, 11, 11]);
    assert_eq!(world.replica(2).status().unsettled, 2);
    world.finish();
    assert_eq!(world.replica(1).copies(dot, |_| false), 3);
    assert_eq!((world.replica(1).probe(2), world.replica(1).push(2, 1)), (None, None));
}

#[test]
fn settled_records_wait_for_an_absent_writer_only_while_there_is_room() {
    let mut world = World::of(CrdtType::Counter);
    world.isolate(3);
    let dot = [1, 2].map(|amount| world.update(1, increment(amount)))[1];
    world.quiesce();
    let replica = world.replica(1);
    world.collect(1, RETAINED_BYTES);
    let bytes = replica.status().bytes;
    world.collect(1, bytes - 1);
    assert_eq!((replica.status().bytes, world.hosts[&1].disk.collected), (bytes / 2, 1));
    world.collect(1, 0);
    assert_eq!(replica.copies(dot, |_| false), 2);
    world.finish();
    assert_eq!(replica.copies(dot, |_| false), 3);
}

#[test]
fn a_full_journal_takes_a_prefix_and_makes_the_sender_back_off() {
    let world = &mut World::of(CrdtType::Counter);
    let dots = [1, 2].map(|amount| world.update(1, increment(amount)));
    let (sender, receiver) = (world.replica(1), world.replica(2));
    for (room, progresses) in [(0, false), (sender.status().bytes - 1, true)] {
        let push = sender.push(2, usize::MAX).unwrap();
        receiver.synced(receiver.receive(&push, room, 0));
        assert_eq!(sender.acknowledge(2, &push, &receiver.ack(&push)), progresses);
    }
    assert_eq!(dots.map(|dot| sender.copies(dot, |_| false)), [2, 1]);
}

#[test]
fn metadata_does_not_grow_with_restarts_or_removes() {
    let mut world = World::of(CrdtType::Set);
    let mut sizes = Vec::new();
    for round in 0..10 * ORIGINS_KEPT {
        world.crash(2);
        world.update(2, add(&round.to_string()));
        world.update(2, remove(&round.to_string()));
        world.finish();
        assert!(world.latest().rows.is_empty());
        assert_eq!(world.replica(3).heads().len(), 1);
        sizes.push(world.latest().ledger.encode().len());
    }
    let (early, late) = sizes.split_at(sizes.len() / 2);
    assert_eq!(early.iter().max(), late.iter().max());
}

#[test]
fn a_restored_journal_of_a_retired_origin_does_not_count_again() {
    let mut world = World::of(CrdtType::Counter);
    let old = world.update(2, increment(100));
    world.back_up(2);
    for _ in 0..2 * ORIGINS_KEPT {
        world.crash(2);
        world.update(2, increment(0));
    }
    world.quiesce();
    assert!(world.latest().ledger.frontier.is_retired(old.origin));
    world.restore(2);
    world.update(2, increment(1));
    world.gossip(2, 1);
    world.finish();
    assert_eq!(world.value(1), 101);
}

#[test]
fn an_update_of_a_retired_origin_gets_no_copies() {
    let mut world = World::of(CrdtType::Counter);
    world.commit(&Command::CloseWriter { writer: 3, lost: true, after: Vec::new() });
    world.isolate(3);
    world.quiesce();
    let dot = world.update(3, increment(1));
    assert!(world.applied(1).ledger.frontier.is_retired(dot.origin));
    world.heal();
    world.gossip(3, 1);
    assert_eq!((world.replica(3).copies(dot, |_| false), world.value(1)), (1, 0));
}

#[test]
fn a_restored_writer_with_a_slow_clock_overtakes_its_forgotten_origins() {
    let mut world = World::of(CrdtType::Counter);
    world.back_up(2);
    let forgotten = world.update(2, increment(1)).origin;
    world.quiesce();
    world.restore(2);
    world.host(2).skew_ms = -1_000;
    assert!(world.update(2, increment(1)).origin < forgotten);
    world.quiesce();
    assert!(world.update(2, increment(1)).origin > forgotten);
    world.finish();
}

#[test]
fn an_exact_read_includes_what_a_removed_writer_has_collected() {
    let mut world = World::of(CrdtType::Counter);
    world.update(3, increment(1));
    assert!(!(0..2).any(|_| world.advance_exact_read(2)), "writers 1 and 2 report nothing");
    world.isolate(2);
    world.quiesce();
    world.host(3).disk = Default::default();
    world.host(3).disk.is_removed = true;
    world.crash(3);
    world.heal();
    assert!(!(0..10).any(|_| world.advance_exact_read(2)));
    world.apply(2, usize::MAX);
    assert!(world.advance_exact_read(2));
    assert_eq!(world.value(2), 1);
}

#[test]
fn a_late_push_of_a_lost_writer_cannot_undercut_a_seal() {
    let mut world = World::of(CrdtType::Counter);
    world.update(3, increment(1));
    let push = world.replica(3).push(2, usize::MAX).unwrap();
    world.commit(&Command::CloseWriter { writer: 3, lost: true, after: Vec::new() });
    world.apply(2, 1);
    world.replica(2).receive(&push, u64::MAX, 0);
    assert!(world.replica(2).is_drained() && world.replica(2).ack(&push).is_sender_closed);
}

#[test]
fn an_update_yields_to_a_freeze_or_handover_during_its_row_access() {
    let freeze: fn(&mut World) = |world| {
        world.commit(&Command::Freeze { key: KEY });
        world.apply(2, 1);
    };
    let seal: fn(&mut World) = |world| {
        world.commit(&Command::Freeze { key: KEY });
        world.quiesce();
    };
    let replace: fn(&mut World) = |world| _ = world.replace(2);
    for (event, error) in [(freeze, Error::Stale), (seal, Error::Stale), (replace, Error::NotOpen)]
    {
        let mut world = World::of(CrdtType::Set);
        let (replica, changes) = (world.replica(2), parse(world.schema, &KEY, &[add("a")]));
        let mut pinned = Watched::pin(world.pin(2), || event(&mut world));
        assert_eq!(replica.write(&mut pinned, &changes, 0), Err(error));
        assert!(replica.is_drained());
    }
}

#[test]
fn a_new_leader_finishes_an_erase_before_it_settles_the_key() {
    let mut world = World::of(CrdtType::GrowSet);
    for batch in 0..=ERASE_PAGE_ROWS / CHANGES_MAX {
        let changes = (0..CHANGES_MAX).map(|at| add(&format!("{batch}.{at}")));
        world.write(1, &KEY, changes.collect()).unwrap();
    }
    world.sync(1, usize::MAX);
    world.settle(1, usize::MAX);
    world.deliver_all();
    world.commit(&Command::Erase { key: KEY, only_sealed: false, after: Vec::new() });
    world.wipe(1);
    world.leader = Some(2);
    world.apply(2, usize::MAX);
    world.update(2, add("new"));
    assert_eq!(world.members(2), ["new"]);
    assert_eq!(world.replica(2).next_settle(usize::MAX), None);
    world.finish();
    assert_eq!(world.members(3), ["new"]);
}
