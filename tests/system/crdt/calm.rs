//! Which operations coordinate, and what a partition does to each.

#![cfg(feature = "full")]

use futures::future::join_all;
use quorate_harness::links::Link;
use quorate_proto::order::Order;
use quorate_proto::v1::crdt_change::Action;
use quorate_proto::v1::threshold::Predicate::{IncrementsAtLeast, ValueAtLeast};
use quorate_proto::v1::*;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Exit, until, until_async};

use super::operations::Operation::{AwaitThreshold, ListKeys, Read, Update};
use super::operations::*;
use super::start;

#[tokio::test(flavor = "multi_thread")]
async fn explain_predicts_what_a_partition_does_to_each_operation() {
    use Coordination::{AllWriters, Escrow, Majority, None as Local, Requested};
    use Reason::{FewerCopies, NoLeader, NoRights, Sealed, WriterSilent, WrongKind};

    let cluster = start(3, &[]).await;
    create_all(&cluster, &[CrdtType::Bounded]).await;
    let [alone, paired, third] = [1, 2, 3].map(|node| at(&cluster, node, "bounded"));
    for (writer, key) in [(&alone, "at1"), (&third, "at3"), (&third, "sealed"), (&third, "old")] {
        writer.update(incr(key, 10, ALL)).await.expect("an update");
    }
    for key in ["sealed", "old"] {
        alone.execute(seal(key)).await.expect("a seal");
    }
    cluster.isolate(1);
    alone.wait_unreachable(&[2, 3]).await;
    paired.wait_unreachable(&[1]).await;
    paired.update(incr("k", 1, SETTLED)).await.expect("the majority has a leader");
    alone.update(incr("k", 1, None)).await.expect("an update that cannot settle");

    let list = |exact| ListKeys(ListKeysRequest { exact, ..Default::default() });
    // The failures at the node that is alone, and at one of the other two.
    let rows = [
        (Update(incr("k", 1, None)), Local, [None, None]),
        (Update(incr("k", 1, TWO)), Requested, [Some(FewerCopies), None]),
        (Update(incr("k", 1, ALL)), Requested, [Some(FewerCopies); 2]),
        (Update(incr("k", 1, SETTLED)), Majority, [Some(FewerCopies), None]),
        (Update(incr("at1", -1, None)), Escrow, [None, Some(NoRights)]),
        (Update(incr("at3", -1, None)), Escrow, [Some(NoRights), None]),
        (Update(incr("sealed", 1, None)), Local, [Some(Sealed); 2]),
        (Read(get("k")), Local, [None, None]),
        (Read(ReadRequest { reads: TWO, ..get("k") }), Requested, [Some(WriterSilent), None]),
        (Read(exact("k")), AllWriters, [Some(WriterSilent); 2]),
        (Read(exact("sealed")), Local, [None, None]),
        (list(false), Local, [None, None]),
        (list(true), AllWriters, [Some(WriterSilent); 2]),
        (AwaitThreshold(threshold("at1", IncrementsAtLeast(10))), Local, [None, None]),
        (AwaitThreshold(threshold("at1", ValueAtLeast(1))), AllWriters, [Some(WrongKind); 2]),
        (AwaitThreshold(threshold("sealed", ValueAtLeast(11))), Local, [None, None]),
        (seal("open"), AllWriters, [Some(NoLeader), Some(Reason::OutcomeUnknown)]),
        (seal("sealed"), Majority, [Some(NoLeader), None]),
        (erase("old"), Majority, [Some(NoLeader), None]),
    ];
    let check = async |side: usize, row: &(Operation, Coordination, [Option<Reason>; 2])| {
        let (caller, (operation, coordination, failures)) = ([&alone, &paired][side], row);
        let plan = caller.predict(operation.clone()).await.expect("an explanation");
        let predicted = (plan.coordination(), plan.available);
        assert_eq!(predicted, (*coordination, failures[side].is_none()), "{row:?}: {plan:?}");
        let caller = if plan.available { caller.clone() } else { caller.impatient() };
        let result = caller.execute(operation.clone()).await;
        assert_eq!(reason(result.clone()), failures[side], "side {side}, {row:?}: {result:?}");
    };
    join_all(rows.iter().flat_map(|row| [check(0, row), check(1, row)])).await;
    for coordination in ["none", "all_writers"] {
        let labels = format!(r#"operation="exact_read",coordination="{coordination}""#);
        assert!(cluster.metric(1, &format!("quorate_coordination_total{{{labels}}}")) >= 1.0);
    }
    for (level, is_available) in [(ReadLevel::Linearizable, false), (ReadLevel::Stale, true)] {
        let (operation, level) = (Some(Read(get("k"))), level.into());
        let request = ExplainRequest { operation, level, ..Default::default() };
        assert_eq!(alone.on("").explain(request).await.expect("a plan").available, is_available);
    }

    cluster.reconnect(1);
    assert_eq!(third.count(exact("k")).await, 10, "updates with too few copies stand");
    until_async("the interrupted seal completes", TIMEOUT, || async {
        alone.read(get("open")).await.ok()?.receipt?.is_final.then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bounded_counter_spends_each_right_once() {
    let mut cluster = start(3, &[]).await;
    create_all(&cluster, &[CrdtType::Bounded]).await;
    let nodes = [1, 2, 3].map(|node| at(&cluster, node, "bounded"));
    nodes[0].update(incr("tea", 30, None)).await.expect("a delivery");
    let buyers = nodes.iter().cycle().take(45).map(|node| node.update(incr("tea", -1, None)));
    let rejected: Vec<_> = join_all(buyers).await.into_iter().filter_map(reason).collect();
    assert_eq!(rejected, [Reason::BelowBound; 15]);
    assert_eq!(nodes[1].count(exact("tea")).await, 0);

    // A node that leaves in good order passes its rights on; those of a lost one need an operator.
    nodes[1].update(incr("tea", 5, ALL)).await.expect("a delivery");
    nodes[2].update(incr("tea", 7, ALL)).await.expect("a delivery");
    cluster.join().await;
    cluster.join().await;
    cluster.kill(3);
    let lose = RemoveNodeRequest { node_id: 3, even_so: true, ..Default::default() };
    let retire = DecommissionRequest { node_id: 2, ..Default::default() };
    for order in [Order::RemoveNode(lose), Order::Decommission(retire)] {
        let accepted = || async { cluster.admin_request(order.clone()).await.ok() };
        until_async("the change is accepted", TIMEOUT, accepted).await;
    }
    until_async("both writers are closed", TIMEOUT * 2, || async {
        (nodes[0].predict(seal("tea")).await.ok()?.nodes == [1, 4, 5]).then_some(())
    })
    .await;
    nodes[0].update(incr("tea", -5, None)).await.expect("it claims the rights of node 2");
    assert_eq!(reason(nodes[0].update(incr("tea", -7, None)).await), Some(Reason::NoRights));
    let reclaim = ReclaimRightsRequest { key: "tea".into(), ..Default::default() };
    assert_eq!(nodes[0].reclaim_rights(reclaim).await.expect("a reclaim").reclaimed, "7");
    nodes[0].update(incr("tea", -7, None)).await.expect("the last rights");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_replica_forwards_to_a_writer_that_has_seen_enough() {
    let cluster = start(4, &[]).await;
    create_all(&cluster, &[CrdtType::Set, CrdtType::Counter]).await;
    let placement = async |keyspace| {
        let plan = at(&cluster, 1, keyspace).predict(ListKeys(Default::default())).await;
        let writers = plan.expect("a plan").nodes;
        let outsider = (1..=4).find(|node| !writers.contains(node)).expect("three replicas");
        (at(&cluster, outsider, keyspace), writers)
    };
    let (outsider, _) = placement("counter").await;
    let waiter = outsider.await_threshold(threshold("k", IncrementsAtLeast(5)));
    let (awaited, updated) = tokio::join!(waiter, outsider.update(incr("k", 5, ALL)));
    assert!(awaited.expect("a result").reached);
    assert_eq!(updated.expect("an update").receipt.map(|it| it.copies), Some(3));
    outsider.execute(seal("k")).await.expect("a seal");
    outsider.execute(erase("k")).await.expect("an erase");
    assert_eq!(outsider.count(exact("k")).await, 0);

    let (outsider, writers) = placement("set").await;
    let added = outsider.update(change("cart", "tea", Action::Add(true))).await.expect("an add");
    let first_choice = added.receipt.expect("a receipt").node_id;
    let hidden = *writers.iter().find(|node| **node != first_choice).expect("another writer");
    for other in writers.iter().filter(|node| **node != hidden) {
        cluster.links().set(hidden, *other, Link::Cut);
        cluster.links().set(*other, hidden, Link::Cut);
    }
    let behind = at(&cluster, first_choice, "set").impatient();
    behind.wait_unreachable(&[hidden]).await;
    let added = at(&cluster, hidden, "set").update(change("cart", "milk", Action::Add(true))).await;
    let mut remove = change("cart", "milk", Action::Remove(true));
    remove.changes[0].context = added.expect("an add").context;
    let outsider = Caller { timeout: 2 * behind.timeout, ..outsider };
    let (rejected, removed) = tokio::join!(behind.update(remove.clone()), outsider.update(remove));
    let rejected = rejected.expect_err("it cannot reach the add");
    assert_eq!((rejected.reason(), rejected.outcome()), (Reason::TokenAhead, Outcome::NotApplied));
    assert_eq!(removed.expect("a remove").receipt.map(|it| it.node_id), Some(hidden));

    cluster.isolate(first_choice);
    outsider.wait_unreachable(&[first_choice]).await;
    outsider.update(change("cart", "jam", Action::Add(true))).await.expect("another writer");
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_threshold_queries_block_neither_listings_nor_a_shutdown() {
    let mut cluster = start(1, &[]).await;
    let sharded = CreateKeyspaceRequest { shards: 6, ..keyspace(CrdtType::GrowCounter) };
    cluster.client().create_keyspace(sharded).await.expect("a keyspace");
    let node = at(&cluster, 1, "grow-counter");
    node.await_threshold(threshold("k", ValueAtLeast(0))).await.expect("it is reached");
    let started = r#"quorate_coordination_total{operation="threshold",coordination="none"}"#;
    let mut waiters = Vec::new();
    // More than admission control allows in flight.
    for goal in [1, 2, 2] {
        let connection = at(&cluster, 1, node.keyspace);
        waiters.extend(std::iter::repeat_n(connection, 100).map(|caller| {
            let request = threshold("00", ValueAtLeast(goal));
            tokio::spawn(async move { caller.await_threshold(request).await.expect("a result") })
        }));
        let all = waiters.len() as f64;
        until("they wait", TIMEOUT, || (cluster.metric(1, started) > all).then_some(()));
    }

    let keys: Vec<_> = (0..40).map(|number| format!("{number:02}")).collect();
    for key in &keys {
        node.update(incr(key, 1, None)).await.expect("an update");
    }
    let mut request = ListKeysRequest { limit: 3, ..Default::default() };
    for expected in keys.chunks(3) {
        let page = node.list_keys(request.clone()).await.expect("a page");
        assert_eq!(page.values.into_iter().map(|it| it.key).collect::<Vec<_>>(), expected);
        request.start = page.next_start;
    }
    assert!(request.start.is_empty());

    for waiter in waiters.drain(..100) {
        assert!(waiter.await.expect("it ends").reached);
    }
    assert_eq!(cluster.stop(1), Exit::Code(0));
    for waiter in waiters {
        assert!(!waiter.await.expect("it is not cut off").reached);
    }
}
