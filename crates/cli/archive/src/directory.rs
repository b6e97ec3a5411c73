//! A location in the file system.
//!
//! Unlike the local store of `object_store`, it creates private files, follows no symbolic links
//! within the location, and lists the files of interrupted writes.

use std::fmt;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use quorate_proto::escape;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use crate::error::{Error, Result};
use crate::name::{Name, is_chain};
use crate::store::{Entry, Listing, Request, Store, too_large};

pub(crate) struct Directory(pub PathBuf);

impl fmt::Display for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&escape::controls(self.0.to_string_lossy()))
    }
}

impl Store for Directory {
    fn chains(&self) -> Request<'_, Vec<String>> {
        blocking("list", self.0.clone(), |root| {
            let mut chains = Vec::new();
            for entry in fs::read_dir(root)? {
                let entry = entry?;
                if let Some(name) = entry.file_name().to_str().filter(|name| is_chain(name)) {
                    // Ignoring it could hide the newest backup.
                    if !entry.file_type()?.is_dir() {
                        let problem = format!("{name} is a link or a file, not a directory");
                        return Err(io::Error::other(problem));
                    }
                    chains.push(name.to_owned());
                }
            }
            Ok(chains)
        })
    }

    fn list<'a>(&'a self, chain: &'a str) -> Request<'a, Listing> {
        blocking("list", self.0.join(chain), |directory| {
            let mut listing = Listing::new();
            for entry in if_present(fs::read_dir(directory))?.into_iter().flatten() {
                let entry = entry?;
                if let Some(name) = entry.file_name().to_str().and_then(Name::parse)
                    && let Some(file) = if_present(entry.metadata())?.filter(fs::Metadata::is_file)
                {
                    listing.insert(name, Entry { size: file.len(), modified: file.modified()? });
                }
            }
            Ok(listing)
        })
    }

    fn get<'a>(&'a self, chain: &'a str, name: Name, limit: u64) -> Request<'a, Option<Bytes>> {
        let object = name.path(chain);
        let request = blocking("read", self.0.join(&object), move |path| {
            if_present(read(path, &object, limit))
        });
        Box::pin(async { request.await?.transpose() })
    }

    fn put<'a>(&'a self, chain: &'a str, name: Name, bytes: Bytes) -> Request<'a, ()> {
        blocking("write", self.0.join(name.path(chain)), move |path| {
            write(parent(path), &bytes, |partial| fs::rename(partial, path))
        })
    }

    fn create<'a>(&'a self, chain: &'a str, name: Name, bytes: Bytes) -> Request<'a, bool> {
        blocking("write", self.0.join(name.path(chain)), move |path| {
            write(parent(path), &bytes, |partial| {
                // NFS has no exclusive rename, and FAT has no links.
                let renamed = renameat_with(CWD, partial, CWD, path, RenameFlags::NOREPLACE);
                match renamed.or_else(|_| fs::hard_link(partial, path)) {
                    Ok(()) => Ok(true),
                    Err(_) if path.symlink_metadata().is_ok() => Ok(false),
                    Err(error) => Err(error),
                }
            })
        })
    }

    fn delete<'a>(&'a self, chain: &'a str, names: Vec<Name>) -> Request<'a, ()> {
        blocking("delete from", self.0.join(chain), move |directory| {
            for name in names {
                if_present(fs::remove_file(directory.join(name.to_string())))?;
            }
            if_present(sync(directory))?;
            // This fails unless the directory is empty.
            let _ = fs::remove_dir(directory);
            Ok(())
        })
    }
}

/// Runs a file operation on the blocking pool, and describes its error.
fn blocking<T: Send + 'static>(
    verb: &'static str,
    path: PathBuf,
    operation: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Request<'static, T> {
    let run = move || {
        operation(&path).map_err(|error| {
            let message = escape::controls(format!("cannot {verb} {}: {error}", path.display()));
            match error.kind() {
                ErrorKind::NotFound => Error::NotFound(message),
                ErrorKind::NotADirectory => Error::Invalid(message),
                ErrorKind::PermissionDenied => Error::Denied(message),
                _ => Error::Store(message),
            }
        })
    };
    Box::pin(async { tokio::task::spawn_blocking(run).await? })
}

fn read(path: &Path, object: &str, limit: u64) -> io::Result<Result<Bytes>> {
    let metadata = path.symlink_metadata()?;
    if !metadata.is_file() {
        return Ok(Err(Error::damaged(object, "is not a regular file")));
    }
    if metadata.len() > limit {
        return Ok(Err(too_large(object, metadata.len(), limit)));
    }
    let mut bytes = Vec::with_capacity(metadata.len() as usize);
    File::open(path)?.take(limit).read_to_end(&mut bytes)?;
    Ok(Ok(bytes.into()))
}

/// Writes and syncs a temporary file, lets `publish` give it its name, and syncs the directory.
fn write<T>(
    directory: &Path,
    bytes: &[u8],
    publish: impl FnOnce(&Path) -> io::Result<T>,
) -> io::Result<T> {
    create_directory(directory)?;
    let partial = directory.join(Name::Partial(rand::random()).to_string());
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&partial)?;
    let written = file.write_all(bytes).and_then(|()| file.sync_all());
    drop(file);
    let published = written.and_then(|()| publish(&partial));
    // After a rename, it is already gone.
    let _ = fs::remove_file(&partial);
    published.and_then(|result| sync(directory).map(|()| result))
}

/// Durably creates a private directory and its missing ancestors.
fn create_directory(directory: &Path) -> io::Result<()> {
    if directory.try_exists()? || directory == parent(directory) {
        return Ok(());
    }
    create_directory(parent(directory))?;
    match DirBuilder::new().mode(0o700).create(directory) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => sync(parent(directory)),
    }
}

pub(crate) fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

pub(crate) fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
