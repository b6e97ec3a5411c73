//! Mistakes that are known from other eventually consistent stores.

use quorate_proto::v1::threshold::Predicate;
use quorate_proto::v1::{CrdtType, Reason};

use super::clients::{Change, KEY, add, increment, remove};
use super::world::World;
use crate::replica::Error;
use crate::{Command, Refusal, Verdict};

#[test]
fn a_restored_or_wiped_replica_reuses_no_dot() {
    let mut world = World::of(CrdtType::Counter);
    world.back_up(2);
    let then = world.now_ms;
    let forgotten = world.update(2, increment(1));
    world.quiesce();

    // Even the clock is restored.
    world.restore(2);
    world.now_ms = then;
    let restored = world.update(2, increment(10));
    assert_eq!(restored.origin.generation, forgotten.origin.generation);
    assert_ne!(restored, forgotten);
    world.quiesce();

    let successor = world.wipe(2);
    world.quiesce();
    world.update(successor, increment(100));
    world.finish();
    assert_eq!([1, 3, successor].map(|writer| world.value(writer)), [111; 3]);
}

#[test]
fn a_remove_with_an_unseen_context_is_refused_not_dropped() {
    let mut world = World::of(CrdtType::Set);
    world.update(1, add("milk"));
    let context = world.read(1, &KEY).unwrap().value.entries[0].context.clone();
    let removal = Change { context: Some((context, world.visible(1))), ..remove("milk") };
    assert_eq!(world.write(2, &KEY, vec![removal.clone()]), Err(Error::UnseenContext));
    assert!(world.replica(2).is_drained());

    world.gossip(1, 2);
    world.update(2, removal);
    world.finish();
    assert!(world.members(1).is_empty());
}

#[test]
fn a_replica_away_for_a_month_revives_nothing() {
    let mut world = World::of(CrdtType::Set);
    world.update(3, add("milk"));
    world.gossip(3, 1);
    world.isolate(3);
    world.update(1, remove("milk"));
    world.quiesce();
    for writer in [1, 2] {
        world.collect(writer, 0);
        assert!(world.replica(writer).is_drained() && world.applied(writer).rows.is_empty());
    }

    world.now_ms += 31 * 24 * 3_600_000;
    world.crash(3);
    world.update(3, add("tea"));
    assert_eq!(world.members(3), ["milk", "tea"]);
    world.heal();
    let push = world.replica(3).push(2, usize::MAX);
    assert_eq!(push.as_ref().unwrap().updates.len(), 2);
    world.send(2, push);
    world.finish();
    assert_eq!([1, 2, 3].map(|writer| world.members(writer)), [["tea"]; 3]);
}

#[test]
fn a_checkout_waits_for_the_remove_before_it() {
    let mut world = World::of(CrdtType::Set);
    world.update(1, add("potato"));
    world.update(1, add("car"));
    world.quiesce();
    world.isolate(3);
    world.update(3, remove("car"));
    let checks_out = |world: &mut World| (0..10).any(|_| world.advance_exact_read(1));
    assert!(!checks_out(&mut world), "a writer is silent");

    world.heal();
    assert!(!checks_out(&mut world), "the remove is reported, but has not arrived");
    assert_eq!(world.members(1), ["car", "potato"]);
    world.gossip(3, 1);
    assert!(checks_out(&mut world));
    assert_eq!(world.members(1), ["potato"]);
    world.finish();
}

#[test]
fn a_final_answer_is_never_retracted() {
    let verdict = |reached, is_final| Some(Verdict { reached, is_final });
    let increments = |world: &mut World| world.threshold(1, &KEY, Predicate::IncrementsAtLeast(5));
    let value = |world: &mut World| world.threshold(1, &KEY, Predicate::ValueAtLeast(5));
    let mut world = World::of(CrdtType::Counter);
    world.isolate(3);
    world.update(3, increment(-2));
    world.write(1, &KEY, vec![increment(5)]).unwrap();
    assert_eq!(increments(&mut world), verdict(false, false), "a crash could still undo it");
    world.sync(1, 1);
    assert_eq!(increments(&mut world), verdict(true, true));

    world.commit(&Command::Freeze { key: KEY });
    world.quiesce();
    assert_eq!((world.value(1), value(&mut world)), (5, None), "a decrement is still unseen");
    world.crash(1);
    world.finish();
    assert_eq!(increments(&mut world), verdict(true, true));
    assert_eq!(value(&mut world), verdict(false, true));
}

#[test]
fn a_seal_waits_for_a_buried_writer() {
    let mut world = World::of(CrdtType::Counter);
    // Writer 3 does not know that it has been replaced.
    world.isolate(3);
    world.add_host();
    world.commit(&Command::Freeze { key: KEY });
    world.quiesce();
    world.update(3, increment(7));
    let refused = world.write(1, &KEY, vec![increment(1)]);
    let Err(Error::Refused(Refusal::Failed(failure))) = refused else { panic!("{refused:?}") };
    assert_eq!(failure.reason(), Reason::Sealed);
    assert!(!world.read(1, &KEY).unwrap().value.sealed);

    world.host(3).disk.is_removed = true;
    world.crash(3);
    world.finish();
    assert!(world.read(4, &KEY).unwrap().value.sealed);
    assert_eq!((world.value(4), world.writers()), (7, vec![1, 2, 4]));
}
