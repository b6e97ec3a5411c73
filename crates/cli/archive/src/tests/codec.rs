//! Compression, encryption, key files and users.

use std::fs;
use std::path::PathBuf;

use age::secrecy::ExposeSecret;
use quorate_proto::raft::v1::{ArchiveHead, ArchiveManifest};
use quorate_proto::v1::{AuthExport, User};
use tempfile::NamedTempFile;

use super::*;

/// Returns a public key, and the text of its private key's file.
fn key_pair() -> (String, String) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("key");
    let public = generate_identity(&path).unwrap();
    fails(generate_identity(&path), "exists");
    (public, fs::read_to_string(path).unwrap())
}

fn with_file<T>(content: impl AsRef<[u8]>, read: impl FnOnce(&[PathBuf]) -> T) -> T {
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, content).unwrap();
    read(&[file.path().to_owned()])
}

fn recipients(text: &str) -> Result<Recipients> {
    with_file(text, |files| Recipients::read(&[], files))
}

fn writing(archive: &Archive, public: &str) -> Archive {
    let recipients = recipients(public).unwrap();
    archive.clone().with_codec(Codec { compress: true, recipients, ..Codec::default() })
}

fn reading(archive: &Archive, private: impl AsRef<[u8]>) -> Archive {
    let identities = with_file(private, Identities::read).unwrap();
    archive.clone().with_codec(Codec { identities, ..Codec::default() })
}

#[tokio::test]
async fn each_recipient_can_read_however_its_file_was_saved() {
    let ((archive, _), a, b) = (Memory::archive(), key_pair(), key_pair());
    chain(&writing(&archive, &format!("\u{feff}{} # Ada\r\n\r\n {}", a.0, b.0)), &[10, 20]).await;
    let utf16 = Vec::from_iter(b.1.encode_utf16().flat_map(u16::to_le_bytes));
    let latin1 = [b"# J\xfcrgen\n", a.1.as_bytes()].concat();
    for file in [a.1.replace('\n', "\r").into_bytes(), utf16, latin1] {
        assert_eq!(latest(&reading(&archive, file)).await.unwrap(), "shop=20 votes=20");
    }

    let quantum = age::pq::Identity::generate();
    let public = quantum.to_public().to_string();
    chain(&writing(&archive, &public), &[30]).await;
    let reader = reading(&archive, quantum.to_string().expose_secret());
    assert_eq!(latest(&reader).await.unwrap(), "shop=30 votes=30");
    fails(recipients(&format!("{public}\n{}", a.0)), "post-quantum");
}

#[test]
fn a_wrong_key_is_explained_and_never_quoted() {
    let (public, private) = key_pair();
    assert!(!fails(recipients(&private), "line 2 is a private key").contains("SECRET"));
    assert!(!fails(Identities::read(&[private.into()]), "name of a file").contains("SECRET"));
    fails(with_file(&public, Identities::read), "is a public key");
    fails(with_file("age-encryption.org/v1\n", Identities::read), "itself encrypted");
    fails(recipients("# none\n"), "has no key");
    for key in ["", &public[..61], "age1qqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqq5cu47z"]
    {
        fails(Recipients::read(&[key.to_owned()], &[]), "not a valid age public key");
    }
}

#[tokio::test]
async fn even_an_unfinished_encrypted_chain_keeps_plain_text_out() {
    let (archive, store) = Memory::archive();
    let plain = chain(&archive, &[10]).await;
    create(&writing(&archive, &key_pair().0)).await.unwrap().finish().await;
    let before = store.state().objects.clone();
    fails(create(&archive).await, "has encrypted backups");
    fails(archive.append(&plain).await, "has encrypted backups");
    assert_eq!(store.state().objects, before);
}

#[tokio::test]
async fn damage_needs_no_key_to_be_found_unless_the_checksums_were_adjusted() {
    let ((archive, original), (public, private)) = (Memory::archive(), key_pair());
    let job = writing(&archive, &public);
    let chain = chain(&job, &[10]).await;
    let good = original.copy().1.take(&chain, Name::Manifest(1));
    let decoded = Manifest::decode(&chain, 1, &good).unwrap();
    let name = decoded.locate(&decoded.objects[0]).name;
    let mut flipped = original.take(&chain, name);
    *flipped.last_mut().unwrap() ^= 1;
    // Only the first kind of frame declares its size.
    let huge = vec![0; data::OBJECT_BYTES_MAX as usize + 1];
    let streamed = zstd::encode_all(&huge[..], 1).unwrap();
    for (bytes, problem) in [
        (job.codec.encode(huge).unwrap(), "at most 8388608 bytes"),
        (job.codec.encrypt(&streamed).unwrap(), "at most 8388608 bytes"),
        (flipped, "cannot be decrypted"),
    ] {
        let (archive, store) = original.copy();
        let mut manifest: ArchiveManifest = envelope::decode("", &good).unwrap();
        manifest.objects[0].size = bytes.len() as u64;
        manifest.objects[0].sha256 = envelope::sha256(&bytes);
        store.set(&chain, name, bytes);
        assert!(!verify(&archive).await.is_ok());

        let head = ArchiveHead { chain: chain.clone(), ..ArchiveHead::default() };
        store.set(&chain, Name::Head, envelope::encode(&head));
        store.set(&chain, Name::Manifest(1), envelope::encode_as(2, &manifest));
        assert!(verify(&archive).await.is_ok());
        let reader = reading(&archive, &private);
        assert!(findings(&reader).await[0].contains(problem));
        fails(latest(&reader).await, problem);
    }
}

#[tokio::test]
async fn users_are_stored_when_they_change_and_only_then_is_the_format_new() {
    let (archive, store) = Memory::archive();
    let mut writer = create(&archive).await.unwrap();
    let export = |name: &str| AuthExport {
        users: vec![User { name: name.into(), ..User::default() }],
        ..AuthExport::default()
    };
    let (ada, bob) = (Some("ada"), Some("bob"));
    for (at, user, objects) in
        [(10, ada, 1), (20, ada, 0), (30, bob, 1), (40, None, 0), (50, bob, 1)]
    {
        let keyspaces = vec![keyspace(0, "default", at == 10)];
        let commit = Commit { users: user.map(export), ..cut(at, keyspaces) };
        let manifest = writer.commit(commit).await.unwrap();
        assert_eq!(manifest.objects.len(), objects);
        let stored = store.copy().1.take(&manifest.chain, Name::Manifest(manifest.sequence));
        assert_eq!(stored.starts_with(b"quorate-backup 1\n"), user.is_none());
    }
    for (at, user) in [(10, ada), (25, ada), (30, bob), (45, None), (50, bob)] {
        let plan = archive.plan(&query(Some(at), &[])).await.unwrap();
        let read = archive.read::<AuthExport>(plan.users.as_slice()).try_concat().await;
        assert_eq!(read.unwrap().pop(), user.map(export));
    }
    let with = archive.plan(&query(Some(30), &[])).await.unwrap();
    let without = archive.plan(&query(Some(45), &[])).await.unwrap();
    assert_eq!(archive.last_with_users(&without).await.unwrap(), Some((with.chain, with.time)));
    assert!(verify(&archive).await.is_ok());
}
