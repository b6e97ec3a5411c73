//! Missing, altered and invalid objects.

use std::time::{Duration, UNIX_EPOCH};

use quorate_proto::raft::v1::{ArchiveHead, ArchiveManifest};

use super::*;

fn with_checksum(content: &[u8]) -> Vec<u8> {
    [content, &envelope::sha256(content)].concat()
}

#[tokio::test]
async fn any_damage_to_any_object_is_found_and_never_restored() {
    for times in [&[40][..], &[20, 30, 40]] {
        let (archive, original) = Memory::archive();
        chain(&archive, &[10]).await;
        let chain = chain(&archive, times).await;
        assert!(verify(&archive).await.is_ok());
        for name in original.names(&chain) {
            let (archive, store) = original.copy();
            let good = store.take(&chain, name);
            let mut variants = vec![None, Some([&good[..], b"\n"].concat())];
            for at in (0..good.len()).step_by(15).chain([good.len() - 1]) {
                let mut flipped = good.clone();
                flipped[at] ^= 2;
                variants.extend([Some(flipped), Some(good[..at].to_vec())]);
            }
            for variant in variants {
                variant.into_iter().for_each(|bytes| store.set(&chain, name, bytes));
                let (found, path) = (findings(&archive).await, name.path(&chain));
                assert!(found.len() == 1 && found[0].starts_with(&path), "{path}: {found:?}");
                assert_eq!(leftovers(&archive).await, 0);
                let restored = latest(&archive).await;
                match name {
                    Name::Data { kind: Kind::Crdt, sequence, .. }
                        if sequence < times.len() as u64 =>
                    {
                        assert_eq!(restored.unwrap(), "shop=40 votes=40");
                    }
                    _ => drop(fails(restored, &path)),
                }
            }
            assert_eq!(restore(&archive, &query(Some(10), &[])).await.unwrap(), "shop=10 votes=10");
        }
    }
}

#[tokio::test]
async fn all_findings_are_reported_and_earlier_times_remain() {
    let (archive, store) = Memory::archive();
    let chain = chain(&archive, &[10, 20, 30, 40, 50, 60]).await;
    store.take(&chain, Name::Manifest(3));
    store.take(&chain, Name::Manifest(4));
    fails(latest(&archive).await, "use --at 1970-01-01T00:00:20.000Z");
    fails(archive.append(&chain).await, "manifest-0000000003 to manifest-0000000004 are missing");
    for name in store.names(&chain) {
        if matches!(name, Name::Head | Name::Data { sequence: 6, .. }) {
            store.take(&chain, name);
        }
    }
    assert_eq!(findings(&archive).await.len(), 4);
    let advised = Query { at: Some(second(20) | 0xffff), ..Query::default() };
    assert_eq!(restore(&archive, &advised).await.unwrap(), "shop=20 votes=20");
}

#[tokio::test]
async fn invalid_manifests_with_valid_checksums_are_rejected() {
    type Edit = fn(&mut ArchiveManifest);
    let cases: [(Edit, &str); 12] = [
        (|it| it.chain = "../other".into(), "another chain"),
        (|it| it.source = Some(source("b")), "another chain"),
        (|it| it.sequence = u64::MAX, "another chain or position"),
        (|it| it.after = u64::MAX, "ends before it starts"),
        (|it| it.previous_sha256.clear(), "does not continue"),
        (|it| it.objects[0].size = u64::MAX, "exceeds the limits"),
        (|it| it.objects[0].count = u64::MAX, "exceeds the limits"),
        (|it| it.objects[0].count += 1, "valid rows"),
        (|it| it.objects[0].count -= 1, "valid rows"),
        (|it| it.objects[0].kind = 9, "does not match its keyspace"),
        (|it| it.objects.reverse(), "out of order"),
        (|it| it.keyspaces[0].definition = None, "invalid or repeated keyspace"),
    ];
    let (archive, store) = Memory::archive();
    let chain = chain(&archive, &[10, 20]).await;
    let good: ArchiveManifest =
        envelope::decode("", &store.take(&chain, Name::Manifest(2))).unwrap();
    let late = ArchiveManifest { time: u64::MAX, ..good.clone() };
    store.set(&chain, Name::Manifest(2), envelope::encode(&late));
    fails(latest(&archive).await, "does not match the head");

    let head = ArchiveHead { chain: chain.clone(), ..ArchiveHead::default() };
    store.set(&chain, Name::Head, envelope::encode(&head));
    fails(archive.plan(&query(Some(1), &[])).await, "to 9999-12-31");
    for (edit, problem) in cases {
        let mut manifest = good.clone();
        edit(&mut manifest);
        store.set(&chain, Name::Manifest(2), envelope::encode(&manifest));
        fails(latest(&archive).await, problem);
        assert!(findings(&archive).await[0].contains(problem));
    }

    let head = ArchiveHead { sequence: name::SEQUENCE_MAX, ..head };
    store.set(&chain, Name::Head, envelope::encode(&head));
    assert!(findings(&archive).await.concat().contains("to manifest-9999999999 are missing"));

    let empty_keyspaces = [b"quorate-backup 1\n", &b"\x62\0".repeat((1 << 21) + 1)[..]].concat();
    fails(Manifest::decode(&chain, 1, &with_checksum(&empty_keyspaces)), "2097152 fields");
}

#[tokio::test]
async fn a_newer_format_is_named_and_never_pruned() {
    let (archive, store) = Memory::archive();
    let newer = chain(&archive, &[10]).await;
    store.set(&newer, Name::Head, with_checksum(b"quorate-backup 3\nanything"));
    fails(latest(&archive).await, "has backup format 3");
    fails(archive.append(&newer).await, "use a newer kvctl");
    chain(&archive, &[20]).await;
    assert!(archive.prune(&keep(1)).await.unwrap().iter().all(|it| it.objects == 0));
}

#[tokio::test]
async fn each_keyspace_has_the_age_of_its_newest_intact_backup() {
    let (archive, store) = Memory::archive();
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
    let old = async || {
        Vec::from_iter(verify(&archive).await.older_than(Duration::from_hours(1)).into_keys())
            .join(" ")
    };
    chain(&archive, &[now - 7200]).await;
    assert_eq!(old().await, "shop votes");

    let only_shop = Selection { keyspaces: vec!["shop".into()], exclude: Vec::new() };
    let mut writer = archive.create(source("a"), only_shop).await.unwrap();
    back_up(&mut writer, now - 60, vec![keyspace(1, "shop", true)]).await.unwrap();
    assert_eq!(old().await, "votes");

    let mut writer = create(&archive).await.unwrap();
    back_up(&mut writer, now, vec![keyspace(1, "shop", true)]).await.unwrap();
    assert_eq!(old().await, "", "votes was dropped");
    store.state().objects.retain(|key, _| key.0 != writer.chain());
    assert_eq!(old().await, "votes", "the newest chain was deleted");
}

#[tokio::test]
async fn a_deleted_chain_is_reported_until_it_is_forgotten_and_a_pruned_one_is_not() {
    let (archive, original) = Memory::archive();
    let mut names = Vec::new();
    for at in [10, 20, 30] {
        names.push(chain(&archive, &[at]).await);
    }
    for name in &names {
        let (archive, store) = original.copy();
        store.state().objects.retain(|key, _| key.0 != *name);
        if *name == names[2] {
            fails(latest(&archive).await, "use --at 1970-01-01T00:00:20.000Z");
            assert_eq!(restore(&archive, &query(Some(20), &[])).await.unwrap(), "shop=20 votes=20");
        } else {
            assert_eq!(latest(&archive).await.unwrap(), "shop=30 votes=30");
        }
        chain(&archive, &[40]).await;
        archive.prune(&keep(1)).await.unwrap();
        let found = findings(&archive).await;
        assert!(found.len() == 1 && found[0].starts_with(name), "{found:?}");
        archive.forget(&archive.deleted(&[]).await.unwrap()[0]).await.unwrap();
        assert!(verify(&archive).await.is_ok());
    }
}

#[tokio::test]
async fn a_catalog_of_another_user_does_not_fail_a_backup() {
    let (archive, store) = Memory::archive();
    store.state().denied = Some(crate::catalog::CATALOG);
    chain(&archive, &[10]).await;
    assert!(store.names(crate::catalog::CATALOG).is_empty());
    assert_eq!(latest(&archive).await.unwrap(), "shop=10 votes=10");
}

#[tokio::test]
async fn a_denied_catalog_entry_is_reported_and_written_later() {
    let (archive, store) = Memory::archive();
    let mut writer = create(&archive).await.unwrap();
    for (at, is_allowed) in [(10, false), (20, true)] {
        store.state().denied = (!is_allowed).then_some(crate::catalog::CATALOG);
        writer.commit(cut(at, vec![keyspace(0, "default", at == 10)])).await.unwrap();
        assert_eq!(writer.is_registered(), is_allowed);
        assert_eq!(store.names(crate::catalog::CATALOG).len(), usize::from(is_allowed));
    }
}
