//! The fuzz target for the files of a backup.

#![allow(deprecated, reason = "backups use X25519 keys")]

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use age::secrecy::ExposeSecret;
use age::x25519::Identity;
use bytes::Bytes;
use futures::StreamExt;
use prost::Message;
use prost::encoding::decode_varint;
use quorate_proto::escape;
use quorate_proto::raft::v1::{ArchiveHead, ArchiveManifest};
use quorate_proto::v1::{AuthExport, CrdtRow};
use ring::digest::{SHA256, digest};
use tokio::runtime::{Builder, Runtime};

use super::archive::{
    Archive, Codec, Error, Identities, Kind, ObjectRef, Plan, Query, Row, S3Options,
};

/// A chain of the default source, whose tag is the hash of no bytes.
const CHAIN: &str = "20260101T000000Z-e3b0c44298fc-00000000";
const VERSION_LINE: &[u8] = b"quorate-backup 1\n";
const VERSION_2_LINE: &[u8] = b"quorate-backup 2\n";
const ZSTD_MAGIC: &[u8] = b"\x28\xb5\x2f\xfd";
const MANIFESTS_MAX: u64 = 4;

static KEY: LazyLock<Identity> = LazyLock::new(Identity::generate);

/// Fields that override those of the head, and then manifests, each with its length before it. In
/// place of its hash, an object has its content. All files get checksums and links that fit, and
/// the compression and encryption that their manifest names.
///
/// Damage is reported as such, in text that is safe to print. A plan is for the requested time, and
/// if the backup verifies, its latest state can be planned and all planned objects can be read.
pub fn backup(data: &[u8]) {
    restore(data);
}

/// Runs [`backup`], and returns the number of rows that restore the latest state.
pub fn restore(data: &[u8]) -> usize {
    static RUNTIME: LazyLock<Runtime> =
        LazyLock::new(|| Builder::new_current_thread().build().expect("a runtime"));
    let directory = tempfile::tempdir().expect("a directory");
    write_chain(&directory.path().join(CHAIN), data);
    let archive = Archive::open(directory.path(), &S3Options::default()).expect("a location");
    let key_file = directory.path().join("key");
    fs::write(&key_file, KEY.to_string().expose_secret()).expect("a file");
    let identities = Identities::read(&[key_file]).expect("a key");
    let archive = archive.with_codec(Codec { identities, ..Codec::default() });
    RUNTIME.block_on(async {
        let verification = archive.verify(None, &|done, total| assert!(done <= total)).await;
        // A manifest that the input has framed itself can name another recipient.
        if matches!(verification, Err(Error::Denied(_))) {
            return 0;
        }
        let verification = verification.expect("damage is not an error");
        verification.chains.iter().flat_map(|it| &it.findings).for_each(check_error);
        let is_intact = verification.is_ok();

        if let Some(last) = verification.chains.iter().find_map(|it| it.chain.last.as_ref()) {
            let at = last.after.midpoint(last.time);
            let keyspaces = last.keyspaces.iter().take(1).map(|it| it.definition.name.clone());
            let query = Query { at: Some(at), chain: None, keyspaces: keyspaces.collect() };
            if let Ok(plan) = archive.plan(&query).await.inspect_err(check_error) {
                assert_eq!(plan.time >> 16, at >> 16, "the millisecond of the plan");
                read_plan(&archive, directory.path(), &plan, is_intact).await;
            }
        }
        match archive.plan(&Query::default()).await.inspect_err(check_error) {
            Ok(plan) => read_plan(&archive, directory.path(), &plan, is_intact).await,
            Err(error) => {
                assert!(!is_intact, "{error}");
                0
            }
        }
    })
}

fn check_error(error: &Error) {
    use Error::{Damaged, NewerFormat, NotCovered, NotFound};
    let message = error.to_string();
    let is_of_content =
        matches!(error, Damaged { .. } | NewerFormat { .. } | NotCovered(_) | NotFound(_));
    assert!(is_of_content && escape::controls(&*message) == message, "{error:?}");
}

async fn read_plan(archive: &Archive, location: &Path, plan: &Plan, is_intact: bool) -> usize {
    let mut rows = read::<AuthExport>(archive, location, plan.users.as_slice(), is_intact).await;
    for keyspace in &plan.keyspaces {
        let objects = [&keyspace.base[..], &keyspace.changes].concat();
        rows += match keyspace.definition.crdt_type {
            0 => read::<Row>(archive, location, &objects, is_intact).await,
            _ => read::<CrdtRow>(archive, location, &objects, is_intact).await,
        };
    }
    rows
}

async fn read<R: Message + Default + 'static>(
    archive: &Archive,
    location: &Path,
    objects: &[ObjectRef],
    is_intact: bool,
) -> usize {
    let results: Vec<_> = archive.read::<R>(objects).collect().await;
    assert_eq!(results.len(), objects.len());
    let count = |(result, object): (Result<Vec<R>, Error>, &ObjectRef)| {
        assert!(result.is_ok() || !is_intact, "{} has verified", object.path);
        let Ok(rows) = result.inspect_err(check_error) else { return 0 };
        assert_eq!(rows.len() as u64, object.count);
        let stored = fs::read(location.join(&object.path)).expect("the object");
        let may_be_compressed = stored.starts_with(ZSTD_MAGIC) || stored.starts_with(b"age-");
        let limit = if may_be_compressed { 8 << 20 } else { object.size };
        assert!(rows.iter().map(|row| 1 + row.encoded_len() as u64).sum::<u64>() <= limit);
        rows.len()
    };
    results.into_iter().zip(objects).map(count).sum()
}

/// Writes the files as `docs/internals/backup-format.md` describes them.
fn write_chain(directory: &Path, mut data: &[u8]) {
    fs::create_dir(directory).expect("the chain's directory");
    let write = |name: &str, bytes: &[u8]| fs::write(directory.join(name), bytes).expect("a file");
    let head_fields = next_piece(&mut data).unwrap_or_default();
    let mut head = ArchiveHead { chain: CHAIN.into(), ..ArchiveHead::default() };
    for sequence in 1..=MANIFESTS_MAX {
        let Some(piece) = next_piece(&mut data) else { break };
        let chain = CHAIN.into();
        let previous_sha256 = head.sha256.clone();
        let mut manifest =
            ArchiveManifest { chain, sequence, previous_sha256, ..Default::default() };
        let content = if manifest.merge(piece).is_ok() {
            let version_line = encode_contents(&mut manifest);
            for object in &mut manifest.objects {
                let kind = match object.kind() {
                    Kind::Base | Kind::Unspecified => "base",
                    Kind::Changes => "changes",
                    Kind::Crdt => "crdt",
                    Kind::Users => "users",
                };
                let (writer, number) = (manifest.writer, object.number);
                write(&format!("{kind}-{sequence:010}-{writer:016x}-{number:06}"), &object.sha256);
                object.size = object.size.wrapping_add(object.sha256.len() as u64);
                object.sha256 = sha256(&object.sha256);
            }
            [version_line, &manifest.encode_to_vec()].concat()
        } else if piece.starts_with(b"quorate") {
            piece.to_vec()
        } else {
            [VERSION_LINE, piece].concat()
        };
        let file = with_checksum(&content);
        write(&format!("manifest-{sequence:010}"), &file);
        (head.sequence, head.time, head.sha256) = (sequence, manifest.time, sha256(&file));
    }
    write("head", &with_checksum(&[VERSION_LINE, &head.encode_to_vec(), head_fields].concat()));
}

/// Compresses and encrypts the contents of objects, unless they begin like the result. `sealed` has
/// further fields for the encrypted part. Returns the version line that the manifest needs.
fn encode_contents(manifest: &mut ArchiveManifest) -> &'static [u8] {
    let encrypt = |bytes: &[u8]| Bytes::from(age::encrypt(&KEY.to_public(), bytes).expect("age"));
    let encrypted = !manifest.recipients.is_empty();
    for object in manifest.objects.iter_mut().filter(|it| !it.sha256.starts_with(b"age-")) {
        if manifest.compressed && !object.sha256.starts_with(ZSTD_MAGIC) {
            object.sha256 = zstd::bulk::compress(&object.sha256, 1).expect("a frame").into();
        }
        if encrypted {
            object.sha256 = encrypt(&object.sha256);
        }
    }
    if encrypted {
        let whole = ArchiveManifest { keyspaces: manifest.keyspaces.clone(), ..Default::default() };
        let content = [VERSION_2_LINE, &whole.encode_to_vec(), &manifest.sealed[..]].concat();
        manifest.sealed = encrypt(&with_checksum(&content));
        manifest.recipients = vec![KEY.to_public().to_string()];
    }
    if encrypted || manifest.compressed || manifest.has_users {
        VERSION_2_LINE
    } else {
        VERSION_LINE
    }
}

fn next_piece<'a>(data: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = decode_varint(data).ok()?.min(data.len() as u64);
    data.split_off(..length as usize)
}

fn sha256(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(digest(&SHA256, bytes).as_ref())
}

fn with_checksum(content: &[u8]) -> Vec<u8> {
    [content, &sha256(content)].concat()
}
