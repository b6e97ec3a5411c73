//! The data directory of a dev cluster.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use etcetera::BaseStrategy;
use quorate_node::{Fatal, secret};
use quorate_util::pinned::PinnedDir;
use rustix::fs::{FlockOperation, flock};

use super::DevArgs;

/// The file that records the cluster's creation parameters. `--fresh` only deletes data in a
/// directory that has it.
const MARKER: &str = "dev-cluster";
/// Prefix of the marker line that holds the base port.
const PORT_PREFIX: &str = "base-port=";
/// The marker's last line if peers have separate ports, which they did not in the first release.
const SEPARATE_PEER_PORTS: &str = "peers=apart\n";
/// The file that holds the cluster secret.
const SECRET: &str = "secret";

/// The exclusively locked directory of a dev cluster.
#[derive(Debug)]
pub(super) struct ClusterDir {
    directory: PathBuf,
    /// For the files that this process writes. Each node pins its own directory.
    pinned: PinnedDir,
    /// The kernel releases the lock when this process exits.
    _lock: File,
    ephemeral: bool,
}

impl ClusterDir {
    /// Opens or creates the directory, and locks it.
    pub(super) fn open(args: &DevArgs) -> Result<Self, Fatal> {
        let directory = match &args.data_dir {
            Some(directory) => directory.clone(),
            None if args.ephemeral => temporary_path(),
            None => default_path()?,
        };
        // The path is printed and passed to children, so it must not be relative.
        let directory = std::path::absolute(&directory).map_err(directory_error(&directory))?;
        let failed = |error| directory_error(&directory)(error);
        DirBuilder::new().recursive(true).mode(0o700).create(&directory).map_err(failed)?;
        let pinned = PinnedDir::open(&directory).map_err(failed)?;
        let lock = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(pinned.path().join("lock"))
            .map_err(failed)?;
        if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
            return Err(Fatal::InUse(format!(
                "another kvnode dev is using the data in {}; use --ephemeral or another \
                 --data-dir for a second one",
                directory.display()
            )));
        }
        let dir = Self { directory, pinned, _lock: lock, ephemeral: args.ephemeral };
        if args.fresh {
            dir.clear().map_err(directory_error(&dir.directory))?;
        }
        dir.check_or_write_marker(args)?;
        secret::create(&dir.secret(), true)?;
        Ok(dir)
    }

    /// The parent of all node directories.
    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Fails if the path leads elsewhere now, so that no node is started there.
    pub(super) fn check_in_place(&self) -> Result<(), Fatal> {
        if !self.pinned.is_replaced() {
            return Ok(());
        }
        let directory = self.directory.display();
        Err(Fatal::Identity(format!(
            "{directory} was replaced or removed while in use (--data-dir)"
        )))
    }

    /// Whether the data is deleted on exit.
    pub(super) const fn is_ephemeral(&self) -> bool {
        self.ephemeral
    }

    /// The path of the cluster secret.
    pub(super) fn secret(&self) -> PathBuf {
        self.pinned.path().join(SECRET)
    }

    /// The data directory of a node.
    pub(super) fn node(&self, id: u16) -> PathBuf {
        self.pinned.path().join(format!("n{id}"))
    }

    /// The path of a node's log file.
    pub(super) fn log(&self, id: u16) -> PathBuf {
        self.pinned.path().join(format!("n{id}.log"))
    }

    /// The path of a node's firewall file, which exists while it has cut links.
    pub(super) fn firewall(&self, id: u16) -> PathBuf {
        self.pinned.path().join(format!("n{id}.firewall"))
    }

    /// Releases the directory, deleting it if it is ephemeral.
    pub(super) fn close(self) {
        if self.ephemeral
            && !self.pinned.is_replaced()
            && let Err(error) = fs::remove_dir_all(&self.directory)
        {
            eprintln!("kvnode: cannot delete {}: {error}", self.directory.display());
        }
    }

    /// Deletes the node directories, logs, secret and marker. Does nothing if there is no marker.
    fn clear(&self) -> io::Result<()> {
        if !self.pinned.path().join(MARKER).exists() {
            return Ok(());
        }
        for entry in fs::read_dir(self.pinned.path())? {
            let entry = entry?;
            let name = entry.file_name();
            let of_node = name.to_str().and_then(|name| name.strip_prefix('n')).unwrap_or_default();
            let (id, kind) = of_node.split_once('.').unwrap_or((of_node, ""));
            if id.parse::<u16>().is_err() {
                continue;
            }
            let is_directory = entry.file_type()?.is_dir();
            match (kind, is_directory) {
                ("", true) => fs::remove_dir_all(entry.path())?,
                ("log" | "log.old" | "firewall", false) => fs::remove_file(entry.path())?,
                _ => {}
            }
        }
        // The first release did not create a secret.
        let _ = fs::remove_file(self.secret());
        fs::remove_file(self.pinned.path().join(MARKER))
    }

    /// Checks the flags against the marker, or writes the marker of a new cluster. The number of
    /// founders and shards, and the ports, cannot change, because nodes find each other by port.
    fn check_or_write_marker(&self, args: &DevArgs) -> Result<(), Fatal> {
        let path = self.pinned.path().join(MARKER);
        let DevArgs { nodes, shards, .. } = args;
        let flags = format!("nodes={nodes}\nshards={shards}\n{PORT_PREFIX}{}\n", args.first_port());
        let wanted = format!("{flags}{SEPARATE_PEER_PORTS}");
        match fs::read_to_string(&path) {
            Ok(stored) if stored == wanted => Ok(()),
            // From the first release. The nodes find their new peer ports in --initial-cluster.
            Ok(stored) if stored == flags => {
                replace(&path, &wanted).map_err(directory_error(&self.directory))
            }
            Ok(stored) => Err(Fatal::Usage(format!(
                "the cluster in {} was created with {}, not with {}; use the original flags, \
                 delete it with --fresh, or keep it and use another --data-dir",
                self.directory.display(),
                as_flags(&stored),
                as_flags(&flags),
            ))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                replace(&path, &wanted).map_err(directory_error(&self.directory))
            }
            Err(error) => Err(directory_error(&self.directory)(error)),
        }
    }
}

/// Formats a marker as command-line flags.
fn as_flags(marker: &str) -> String {
    let flag = |line: &str| format!("--{}", line.replace('=', " "));
    let flags: Vec<_> =
        marker.lines().filter(|line| *line != SEPARATE_PEER_PORTS.trim_end()).map(flag).collect();
    flags.join(" ")
}

/// Returns the base port of the existing cluster, if its data will be reused.
pub(super) fn stored_port(args: &DevArgs) -> Option<u16> {
    if args.fresh || args.ephemeral {
        return None;
    }
    let directory = args.data_dir.clone().or_else(|| default_path().ok())?;
    let stored = fs::read_to_string(directory.join(MARKER)).ok()?;
    stored.lines().find_map(|line| line.strip_prefix(PORT_PREFIX)?.parse().ok())
}

fn directory_error(directory: &Path) -> impl Fn(io::Error) -> Fatal {
    let directory = directory.display().to_string();
    move |error| Fatal::Usage(format!("cannot use {directory} as the data directory: {error}"))
}

/// Replaces a file atomically. The umask decides its mode, as for any other file.
pub(super) fn replace(path: &Path, text: &str) -> io::Result<()> {
    let mut file = tempfile::Builder::new()
        .permissions(Permissions::from_mode(0o666))
        .tempfile_in(path.parent().unwrap_or(path))?;
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}

/// Returns the default, persistent directory.
fn default_path() -> Result<PathBuf, Fatal> {
    let strategy = etcetera::choose_base_strategy().map_err(|error| {
        Fatal::Usage(format!("cannot find your data directory: {error}; set --data-dir"))
    })?;
    Ok(strategy.data_dir().join("quorate").join("dev"))
}

fn temporary_path() -> PathBuf {
    let nanos = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos());
    std::env::temp_dir().join(format!("quorate-dev-{}-{nanos}", std::process::id()))
}
