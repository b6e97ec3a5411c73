//! What a prune keeps.

use std::time::{Duration, UNIX_EPOCH};

use super::*;

async fn removed(archive: &Archive, policy: PrunePolicy) -> Vec<bool> {
    archive.prune(&policy).await.unwrap().iter().map(|it| it.removed).collect()
}

#[tokio::test]
async fn count_and_age_must_both_allow_a_removal() {
    let (archive, store) = Memory::archive();
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
    for hours in [5, 3, 1] {
        chain(&archive, &[now - hours * 3600]).await;
    }
    for (keep, hours, expected) in [
        (None, None, [false, false, false]),
        (Some(2), None, [true, false, false]),
        (None, Some(0), [true, true, false]),
        (Some(1), Some(4), [true, false, false]),
        (Some(2), Some(2), [true, false, false]),
    ] {
        let (archive, _) = store.copy();
        let older_than = hours.map(Duration::from_hours);
        for dry_run in [true, false] {
            let policy = PrunePolicy { keep, older_than, dry_run, ..PrunePolicy::default() };
            assert_eq!(removed(&archive, policy).await, expected);
            let left = expected.iter().filter(|removed| dry_run || !**removed).count();
            assert_eq!(archive.list().await.unwrap().len(), left);
        }
    }
    fails(archive.prune(&keep(0)).await, "at least 1");
}

#[tokio::test]
async fn only_an_intact_chain_of_the_same_data_supersedes_another() {
    let (archive, original) = Memory::archive();
    chain(&archive, &[10]).await;
    let newer = chain(&archive, &[20]).await;
    let partial = Selection { keyspaces: Vec::new(), exclude: vec!["logs".into()] };
    extend(archive.create(source("a"), partial).await.unwrap(), &[30]).await.unwrap();
    extend(archive.create(source("b"), Selection::default()).await.unwrap(), &[40]).await.unwrap();
    for name in original.names(&newer) {
        let (archive, store) = original.copy();
        let mut bytes = store.take(&newer, name);
        bytes[3] ^= 1;
        store.set(&newer, name, bytes);
        store.age();
        assert!(archive.prune(&keep(1)).await.unwrap().iter().all(|it| it.objects == 0), "{name}");
    }
    assert_eq!(removed(&archive, keep(1)).await, [true, false, false, false]);
}

#[tokio::test]
async fn the_last_chain_with_an_omitted_keyspace_is_kept() {
    let (archive, _) = Memory::archive();
    chain(&archive, &[10]).await;
    chain(&archive, &[20]).await;
    let mut writer = create(&archive).await.unwrap();
    let omitted = vec![Omission { name: "votes".into(), reason: "being restored".into() }];
    writer.commit(Commit { omitted, ..cut(30, vec![keyspace(1, "shop", true)]) }).await.unwrap();
    writer.finish().await;
    assert_eq!(removed(&archive, keep(1)).await, [true, false, false]);

    chain(&archive, &[40]).await;
    assert_eq!(removed(&archive, keep(1)).await, [true, true, false]);
}

#[tokio::test]
async fn a_running_backup_is_kept_and_a_stalled_one_cannot_commit() {
    let (archive, store) = Memory::archive();
    let old = chain(&archive, &[10]).await;
    let new = chain(&archive, &[20]).await;
    let started = [archive.append(&old).await, archive.append(&new).await, create(&archive).await];
    let mut writers = started.map(Result::unwrap);
    for writer in &mut writers {
        for _ in 0..2 {
            writer.change(1, &Row { value: vec![0; 1 << 20].into(), ..row(25) }).await.unwrap();
        }
        // Waits for the upload.
        writer.discard(Some(9)).await.unwrap();
    }
    // In a long backup, only the marker is recent.
    store.age();
    for chain in writers.iter().map(Writer::chain) {
        archive.mark(chain, store.names(chain).pop().unwrap()).await.unwrap();
    }
    assert_eq!(removed(&archive, keep(1)).await, [false; 3]);
    assert_eq!(leftovers(&archive).await, 6);

    store.age();
    assert_eq!(removed(&archive, keep(1)).await, [true, false, true]);
    assert_eq!(leftovers(&archive).await, 0);
    for writer in writers {
        fails(extend(writer, &[30]).await, "was pruned during this backup");
    }
    assert_eq!(latest(&archive).await.unwrap(), "shop=20 votes=20");
}

#[tokio::test]
async fn the_last_intact_copy_of_a_dropped_keyspace_is_kept_until_it_is_forgotten() {
    let (archive, store) = Memory::archive();
    chain(&archive, &[10]).await;
    // `votes` is dropped within this chain, and the next has another keyspace of that name.
    let last = chain(&archive, &[20]).await;
    let mut writer = archive.append(&last).await.unwrap();
    back_up(&mut writer, 30, vec![keyspace(1, "shop", false)]).await.unwrap();
    writer.finish().await;
    let mut writer = create(&archive).await.unwrap();
    back_up(&mut writer, 40, vec![keyspace(1, "shop", true), keyspace(3, "votes", true)])
        .await
        .unwrap();
    writer.finish().await;

    let listed = archive.list().await.unwrap();
    assert_eq!(Vec::from_iter(archive.earlier_keyspaces(&listed[1]).await.unwrap()), ["votes"]);

    let (damaged, copy) = store.copy();
    let data = copy.names(&last).pop().unwrap();
    let mut bytes = copy.take(&last, data);
    bytes[3] ^= 1;
    copy.set(&last, data, bytes);
    assert_eq!(removed(&damaged, keep(1)).await, [false; 3]);

    let forget = |name: &str| PrunePolicy { forget: vec![name.into()], ..keep(1) };
    assert_eq!(removed(&archive, forget("shop")).await, [true, false, false]);
    assert_eq!(archive.prune(&keep(1)).await.unwrap()[0].last_copy_of, ["votes"]);
    assert_eq!(restore(&archive, &query(Some(20), &["votes"])).await.unwrap(), "votes=20");
    assert_eq!(removed(&archive, forget("votes")).await, [true, false]);
}

#[tokio::test(start_paused = true)]
async fn a_reader_protects_its_chain_until_it_ends_or_expires() {
    let (archive, store) = Memory::archive();
    let marker = ReaderMarker::new(&archive, &chain(&archive, &[10]).await);
    chain(&archive, &[20]).await;
    let is_kept = async || {
        !removed(&store.copy().0, PrunePolicy { grace: Duration::ZERO, ..keep(1) }).await[0]
    };
    let next = store.state().requests;
    store.state().failing = next..next + 1;
    assert!(marker.place().await.unwrap().is_some(), "a failed write is no error");
    assert!(!is_kept().await);

    assert_eq!(marker.place().await, Ok(None));
    assert!(is_kept().await);
    store.age();
    assert!(!is_kept().await);
    let _ = tokio::time::timeout(Duration::from_secs(90), marker.keep_alive()).await;
    assert!(is_kept().await);
    marker.remove().await;
    assert!(!is_kept().await);
}

#[tokio::test]
async fn a_reader_and_a_prune_never_both_proceed() {
    let (archive, original) = Memory::archive();
    let old = chain(&archive, &[10]).await;
    chain(&archive, &[20]).await;
    let mut outcomes = Vec::new();
    for delay in 0..100 {
        let (archive, _) = original.copy();
        let read = async {
            for _ in 0..delay {
                tokio::task::yield_now().await;
            }
            ReaderMarker::new(&archive, &old).place().await.is_ok()
        };
        let (reads, pruned) = tokio::join!(read, removed(&archive, keep(1)));
        assert_eq!(findings(&archive).await, [""; 0]);
        outcomes.push((reads, pruned[0]));
    }
    assert!(outcomes.contains(&(true, false)) && outcomes.contains(&(false, true)));
    assert!(!outcomes.contains(&(true, true)), "{outcomes:?}");
}
