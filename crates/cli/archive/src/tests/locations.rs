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
