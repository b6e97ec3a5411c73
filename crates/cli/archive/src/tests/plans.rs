//! What is written, and what a restore reads.

use super::*;

#[tokio::test]
async fn keyspaces_appear_vanish_and_return() {
    let (archive, _) = Memory::archive();
    let mut writer = create(&archive).await.unwrap();
    for (at, keyspaces) in [
        (10, &[(1, "shop", true), (2, "votes", true)][..]),
        (20, &[(1, "shop", false), (2, "votes", false), (3, "logs", true)]),
        (30, &[(1, "shop", false), (2, "votes", true), (3, "logs", false)]),
        (40, &[(4, "shop", true), (2, "votes", false)]),
        (50, &[(4, "shop", true), (2, "votes", false)]),
    ] {
        let keyspaces = keyspaces.iter().map(|it| keyspace(it.0, it.1, it.2)).collect();
        back_up(&mut writer, at, keyspaces).await.unwrap();
    }
    for (at, expected, omitted) in [
        (10, "shop=10 votes=10", ""),
        (16, "shop=15 votes=10", "logs"),
        (20, "logs=20 shop=20 votes=10", ""),
        (29, "logs=25 shop=25 votes=10", ""),
        (30, "logs=30 shop=30 votes=30", ""),
        (36, "votes=30", "shop shop logs"),
        (40, "shop=40 votes=30", ""),
        (46, "votes=30", "shop"),
        (50, "shop=50 votes=30", ""),
    ] {
        assert_eq!(restore(&archive, &query(Some(at), &[])).await.unwrap(), expected);
        let plan = archive.plan(&query(Some(at), &[])).await.unwrap();
        assert_eq!(Vec::from_iter(plan.omitted.into_iter().map(|it| it.name)).join(" "), omitted);
        assert_eq!((plan.time, plan.strict, plan.max_revision), (second(at), at % 10 == 0, 50));
    }
    assert_eq!(restore(&archive, &query(None, &["logs"])).await.unwrap(), "logs=30");
    assert_eq!(restore(&archive, &query(Some(26), &["shop"])).await.unwrap(), "shop=25");
    let message = fails(archive.plan(&query(Some(36), &["shop"])).await, "keyspace shop at");
    let times = message.replace("1970-01-01T00:00:", "").replace(".000Z", "");
    assert!(times.ends_with("are 10 to 30, 40, 50"), "{message}");
    fails(archive.plan(&query(None, &["shpo"])).await, "it has shop, votes");
}

#[tokio::test]
async fn the_chain_is_chosen_by_time_keyspace_and_cluster() {
    let (archive, _) = Memory::archive();
    chain(&archive, &[30, 40]).await;
    let old = chain(&archive, &[10, 20]).await;
    assert_eq!(latest(&archive).await.unwrap(), "shop=40 votes=40");
    for at in [9, 25, 41] {
        fails(archive.plan(&query(Some(at), &[])).await, "20.000Z, 1970-01-01T00:00:30.000Z to");
    }
    for (displayed, exact) in [(second(10) & !0xffff, 10), (second(20) | 0xffff, 20)] {
        let plan = archive.plan(&Query { at: Some(displayed), ..Query::default() }).await.unwrap();
        assert_eq!((plan.time, plan.max_revision, plan.latest), (second(exact), 40, second(40)));
    }

    let only_shop = Selection { keyspaces: vec!["shop".into()], exclude: Vec::new() };
    let mut writer = archive.create(source("a"), only_shop).await.unwrap();
    back_up(&mut writer, 50, vec![keyspace(1, "shop", true)]).await.unwrap();
    let plan = archive.plan(&Query::default()).await.unwrap();
    assert_eq!((plan.time, &*plan.omitted[0].name), (second(40), "shop"));
    assert_eq!(archive.plan(&query(Some(50), &[])).await.unwrap().omitted[0].name, "votes");
    assert_eq!(restore(&archive, &query(None, &["votes"])).await.unwrap(), "votes=40");

    extend(archive.create(source("b"), Selection::default()).await.unwrap(), &[60]).await.unwrap();
    fails(latest(&archive).await, "backups of 2 clusters");
    let plan = archive.plan(&Query { chain: Some(old), ..Query::default() }).await.unwrap();
    assert_eq!((plan.time, plan.max_revision), (second(20), 50));
}

#[tokio::test]
async fn an_etcd_keyspace_has_its_own_greatest_revision_unless_a_backup_lacks_it() {
    let (archive, _) = Memory::archive();
    let mut writer = create(&archive).await.unwrap();
    let mut k8s = keyspace(1, "k8s", true);
    k8s.definition.etcd = true;
    for (at, is_included, own, expected) in
        [(10, true, Some(3), 3), (20, false, None, 3), (30, true, None, 30)]
    {
        let etcd_revisions = own.into_iter().map(|it| ("k8s".to_owned(), it)).collect();
        let keyspaces = Vec::from_iter(is_included.then(|| k8s.clone()));
        writer.commit(Commit { etcd_revisions, ..cut(at, keyspaces) }).await.unwrap();
        let plan = archive.plan(&query(Some(10), &["k8s"])).await.unwrap();
        let plan = &plan.keyspaces[0];
        assert_eq!((plan.max_revision, plan.latest), (expected, second(at)));
    }
}

#[tokio::test]
async fn objects_are_bounded_and_keep_the_order_of_rows() {
    let (archive, _) = Memory::archive();
    let mut writer = create(&archive).await.unwrap();
    let large = |at| Row { value: vec![7; 900_000].into(), ..row(at) };
    for at in 0..5 {
        writer.change(1, &large(at)).await.unwrap();
    }
    writer.discard(Some(1)).await.unwrap();
    let rows: Vec<Row> = (0..20_000).map(row).chain((0..9).map(large)).collect();
    for row in &rows {
        writer.change(1, row).await.unwrap();
        writer.change(9, row).await.unwrap();
    }
    let manifest = writer.commit(cut(20_000, vec![keyspace(1, "shop", true)])).await.unwrap();
    writer.finish().await;
    assert!(manifest.objects.iter().all(|it| it.size <= 2 << 20 && it.count <= 16_384));
    let changes = &archive.plan(&Query::default()).await.unwrap().keyspaces[0].changes;
    assert!(archive.read::<Row>(changes).try_concat().await.unwrap() == rows);
    assert_eq!(leftovers(&archive).await, 0);
}

#[tokio::test]
async fn a_commit_that_could_not_be_restored_is_refused() {
    let (archive, _) = Memory::archive();
    let name = chain(&archive, &[10]).await;
    for (at, id, problem) in [(9, 1, "ends before"), (20, 7, "without a base")] {
        let mut writer = archive.append(&name).await.unwrap();
        fails(back_up(&mut writer, at, vec![keyspace(id, "shop", false)]).await, problem);
    }
    assert_eq!(archive.manifests(&name).await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_long_chain_is_listed_in_constant_and_planned_in_linear_requests() {
    let (archive, store) = Memory::archive();
    chain(&archive, &Vec::from_iter((1..=1000).map(|it| it * 10))).await;
    let requests = || std::mem::take(&mut store.state().requests);
    assert!(requests() <= 9000);
    assert_eq!(archive.list().await.unwrap()[0].length, 1000);
    assert_eq!(requests(), 5);
    assert_eq!(archive.plan(&Query::default()).await.unwrap().keyspaces[0].changes.len(), 1000);
    assert_eq!(requests(), 1007);
}
