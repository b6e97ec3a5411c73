//! Failures at every request, and concurrent processes.

use super::*;

/// Runs `action` on copies of the store, with each of its requests failing in turn: once or from
/// then on, and with or without effect. `check` then sees the recovered store.
async fn at_every_request<T>(
    original: &Memory,
    action: impl AsyncFn(&Archive) -> Result<T>,
    check: impl AsyncFn(&Archive, &Memory, Result<T>),
) {
    let (archive, store) = original.copy();
    assert!(action(&archive).await.is_ok());
    let requests = store.state().requests;
    for first in 0..requests {
        for (length, loses_response) in [(1, false), (1, true), (9999, false), (9999, true)] {
            let (archive, store) = original.copy();
            store.state().failing = first..first + length;
            store.state().loses_response = loses_response;
            let result = action(&archive).await;
            store.state().failing = 0..0;
            assert_eq!(findings(&archive).await, [""; 0], "request {first}");
            check(&archive, &store, result).await;
        }
    }
}

#[tokio::test]
async fn an_interrupted_full_backup_is_whole_or_incomplete() {
    let action = async |archive: &Archive| extend(create(archive).await?, &[10]).await;
    at_every_request(&Memory::default(), action, async |archive, store, result| {
        if verify(archive).await.is_ok() {
            assert_eq!(latest(archive).await.unwrap(), "shop=10 votes=10");
        } else {
            fails(result, "injected");
            fails(latest(archive).await, "no complete backup");
        }
        let next = chain(archive, &[20]).await;
        store.age();
        archive.prune(&keep(1)).await.unwrap();
        let entry = Name::entry(&next).unwrap();
        assert!(store.state().objects.keys().all(|key| key.0 == next || key.1 == entry));
        assert_eq!(latest(archive).await.unwrap(), "shop=20 votes=20");
    })
    .await;
}

#[tokio::test]
async fn an_interrupted_increment_leaves_a_usable_chain() {
    let (archive, store) = Memory::archive();
    let name = chain(&archive, &[10]).await;
    let action = async |archive: &Archive| extend(archive.append(&name).await?, &[20]).await;
    at_every_request(&store, action, async |archive, store, result| {
        let state = latest(archive).await.unwrap();
        assert!(state == "shop=20 votes=20" || result.is_err() && state == "shop=10 votes=10");
        extend(archive.append(&name).await.unwrap(), &[30]).await.unwrap();
        store.age();
        archive.prune(&keep(1)).await.unwrap();
        assert_eq!(leftovers(archive).await, 0);
        assert_eq!(latest(archive).await.unwrap(), "shop=30 votes=30");
    })
    .await;
}

#[tokio::test]
async fn an_interrupted_prune_is_not_damage_and_is_completed_later() {
    let (archive, store) = Memory::archive();
    let old = chain(&archive, &[10, 20]).await;
    chain(&archive, &[30]).await;
    let action = async |archive: &Archive| archive.prune(&keep(1)).await;
    at_every_request(&store, action, async |archive, store, result| {
        fails(result, "injected");
        archive.prune(&keep(1)).await.unwrap();
        assert_eq!(store.names(&old), []);
        assert_eq!(latest(archive).await.unwrap(), "shop=30 votes=30");
    })
    .await;
}

#[tokio::test]
async fn a_failed_read_is_neither_damage_nor_a_reason_to_use_an_older_chain() {
    let (archive, store) = Memory::archive();
    chain(&archive, &[10]).await;
    chain(&archive, &[20, 30]).await;
    let action = async |archive: &Archive| {
        archive.verify(None, &|_, _| ()).await?;
        latest(archive).await
    };
    at_every_request(&store, action, async |_, _, result| drop(fails(result, "injected"))).await;
}

#[tokio::test]
async fn a_writer_that_lost_an_object_cannot_commit() {
    let (archive, store) = Memory::archive();
    let mut writer = create(&archive).await.unwrap();
    let large = Row { value: vec![0; 1 << 20].into(), ..row(5) };
    store.state().failing = 0..9999;
    while writer.base(1, &large).await.is_ok() {}
    store.state().failing = 0..0;
    while writer.discard(Some(9)).await.is_err() {}
    fails(writer.commit(cut(10, vec![keyspace(1, "shop", true)])).await, "after a failed write");
}

#[tokio::test]
async fn one_of_two_writers_wins_even_if_requests_are_repeated() {
    for repeats_creates in [false, true] {
        let (archive, store) = Memory::archive();
        store.state().repeats_creates = repeats_creates;
        let name = chain(&archive, &[10]).await;
        let (a, b) = tokio::try_join!(archive.append(&name), archive.append(&name)).unwrap();
        let expected = match tokio::join!(extend(a, &[20]), extend(b, &[30])) {
            (Ok(_), Err(Error::Conflict(_))) => "shop=20 votes=20",
            (Err(Error::Conflict(_)), Ok(_)) => "shop=30 votes=30",
            other => panic!("{other:?}"),
        };
        assert_eq!(latest(&archive).await.unwrap(), expected);
        assert_eq!(leftovers(&archive).await, 0);

        store.state().repeats_creates = false;
        store.state().ignores_conditions = true;
        fails(archive.append(&name).await, "ignores If-None-Match");
    }
}

#[tokio::test]
async fn a_prune_never_removes_an_increment_that_races_with_it() {
    let (archive, store) = Memory::archive();
    let old = chain(&archive, &[10]).await;
    chain(&archive, &[20]).await;
    let pause = async |steps: i32| {
        for _ in 0..steps {
            tokio::task::yield_now().await;
        }
    };
    let mut outcomes = [0, 0];
    for lead in -40..40 {
        let (archive, _) = store.copy();
        let append = async {
            pause(lead).await;
            Some(extend(archive.append(&old).await.ok()?, &[30]).await)
        };
        let prune = async {
            pause(-lead).await;
            archive.prune(&keep(1)).await.unwrap()
        };
        let appended = tokio::join!(append, prune).0.is_some_and(|result| result.is_ok());
        assert_eq!(findings(&archive).await, [""; 0], "lead {lead}");
        let state = latest(&archive).await.unwrap();
        assert_eq!(state == "shop=30 votes=30", appended, "lead {lead}");
        outcomes[usize::from(appended)] += 1;
    }
    assert!(!outcomes.contains(&0), "{outcomes:?}");
}
