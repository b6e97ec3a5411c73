//! Directories.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};

use super::*;

#[tokio::test]
async fn a_directory_is_private_and_keeps_foreign_files() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("new/a b%20#1?*ü\n:");
    let archive = Archive::open(&path, &S3Options::default()).unwrap();
    assert!(!fails(latest(&archive).await, "No such file").contains('\n'));
    fails(archive.prune(&keep(1)).await, "No such file");
    assert!(!root.path().join("new").exists());

    let gone = path.join(chain(&archive, &[10]).await);
    let old = path.join(chain(&archive, &[20]).await);
    let name = chain(&archive, &[30]).await;
    let (a, b) = tokio::try_join!(archive.append(&name), archive.append(&name)).unwrap();
    extend(a, &[40]).await.unwrap();
    fails(extend(b, &[50]).await, "another backup");
    let files = fs::read_dir(&old).unwrap().map(|entry| entry.unwrap().path());
    for path in files.chain([path.clone(), old.clone()]) {
        assert_eq!(path.metadata().unwrap().mode() & 0o077, 0, "{path:?}");
    }

    let foreign = [".DS_Store", "._head", "manifest-1", "manifest-0000000001.bak", "../notes"];
    foreign.iter().for_each(|file| fs::write(old.join(file), "x").unwrap());
    fs::create_dir(path.join("lost+found")).unwrap();
    fs::write(gone.join(Name::Partial(1).to_string()), "x").unwrap();
    assert_eq!(leftovers(&archive).await, 1);
    archive.prune(&keep(1)).await.unwrap();
    assert!(!gone.exists() && foreign.iter().all(|file| old.join(file).exists()));
    assert_eq!(archive.list().await.unwrap().len(), 1);
    assert_eq!(latest(&archive).await.unwrap(), "shop=40 votes=40");
}

#[tokio::test]
async fn links_and_huge_files_are_not_read() {
    let root = tempfile::tempdir().unwrap();
    let (path, outside) = (root.path().join("backups"), root.path().join("outside"));
    let archive = Archive::open(&path, &S3Options::default()).unwrap();
    let name = chain(&archive, &[10]).await;
    fails(archive.append(&format!("../backups/{name}")).await, "has no chain");

    let manifest = path.join(Name::Manifest(1).path(&name));
    fs::rename(&manifest, &outside).unwrap();
    symlink(&outside, &manifest).unwrap();
    fails(latest(&archive).await, "not a regular file");
    fs::rename(&outside, &manifest).unwrap();
    fs::File::create(&manifest).unwrap().set_len(1 << 30).unwrap();
    fails(latest(&archive).await, "may have at most");
    let file = Archive::open(&manifest, &S3Options::default()).unwrap();
    fails(create(&file).await, "Not a directory");

    fs::rename(path.join(&name), &outside).unwrap();
    symlink(&outside, path.join(&name)).unwrap();
    fails(archive.prune(&keep(1)).await, "is a link");
}

#[test]
fn a_mistyped_url_is_not_a_directory() {
    for location in ["", "s3:/b", "gs://b", "s3://", "s3://b/../x", "s3://id:hunter2@b/x"] {
        let message = fails(Archive::open(location, &S3Options::default()), "s3://BUCKET/PREFIX");
        assert!(!message.contains("hunter2"));
    }
}

#[test]
fn a_remote_or_unexpanded_path_is_not_a_directory() {
    let open = |location| Archive::open(location, &S3Options::default());
    for location in [
        "backup@host:/srv",
        "id:hunter2@host1:22/srv",
        "nas.example:/srv",
        "nas1:2027",
        "nas::module",
        "[::1]:/srv",
        "s3:bucket/prod",
        " s3://bucket",
        r"\\nas\share",
        "~/backups",
        "$HOME/backups",
    ] {
        assert!(!fails(open(location), "begin it with ./").contains("hunter2"));
    }
    for location in ["./host:/srv", "/srv/a:b", "daily/a:b", "prod-2027-01-05T10:00:00Z", "a@b"] {
        assert_eq!(open(location).unwrap().to_string(), location);
    }
}

#[tokio::test]
async fn a_copy_with_a_newer_head_names_the_time_that_it_can_restore() {
    let (archive, store) = Memory::archive();
    let old = chain(&archive, &[10, 20]).await;
    for is_full in [false, true] {
        let (archive, store) = store.copy();
        let writer = if is_full { create(&archive).await } else { archive.append(&old).await };
        let (copy, copied) = store.copy();
        let name = extend(writer.unwrap(), &[30]).await.unwrap();
        copied.set(&name, Name::Head, store.take(&name, Name::Head));
        let data = store.names(&name).pop().unwrap();
        copied.set(&name, data, store.take(&name, data));

        fails(latest(&copy).await, "00:30.000Z: it was copied while");
        fails(latest(&copy).await, "use --at 1970-01-01T00:00:20.000Z");
        assert_eq!(restore(&copy, &query(Some(20), &[])).await.unwrap(), "shop=20 votes=20");
        fails(restore(&copy, &query(Some(30), &[])).await, "is missing");
        assert!(!verify(&copy).await.is_ok());

        // The loss of a manifest, and of a whole backup, look the same.
        copied.take(&name, copied.names(&name).pop().unwrap());
        fails(latest(&copy).await, "copied while a backup ran");
        copied.take(&name, data);
        fails(latest(&copy).await, "its last files were deleted");
    }
}
