//! The cluster secret file.
//!
//! The file is read at every start and nothing derived from it is stored, so a wrong secret is
//! detected only when peers reject each other.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use quorate_config::Key;
use quorate_process::Fatal;
use quorate_proto::secret::{ClusterSecret, mac};
use quorate_storage::IoFault;
use quorate_tls::text;
use quorate_util::pinned::Shown;
use tracing::{info, warn};

use crate::identity::write_atomic;

/// Name of the secret file that a single node generates in its data directory.
const GENERATED_FILE: &str = "secret";
/// Name of the copy that replaces that file if it is damaged.
const GENERATED_COPY: &str = "secret.copy";
/// The maximum size of a secret file.
const BYTES_MAX: u64 = 16 << 10;
/// The minimum length of a random string, which has 128 bits even in hexadecimal.
const STRING_CHARS_MIN: usize = 32;
/// A string with fewer different characters is a placeholder.
const DISTINCT_CHARS_MIN: usize = 6;
/// The public key of the HMAC that reduces a random string to a secret. It must never change.
const STRING_SALT: &[u8; 32] = b"quorate secret from any string 1";

/// The publicly known value that nodes without a secret use in its place. They run the usual
/// handshake with it, so a node with a secret rejects them like any peer with the wrong secret.
pub fn placeholder() -> ClusterSecret {
    ClusterSecret::from_bytes(*b"quorate cluster without a secret")
}

/// Returns a single node's secret, generating it in the data directory on the first start.
///
/// # Errors
/// [`Fatal::Usage`] if the file cannot be written or read.
pub(crate) fn load_or_generate(data_dir: &Path) -> Result<ClusterSecret, Fatal> {
    let path = data_dir.join(GENERATED_FILE);
    if write(&path)? {
        info!(file = %path.shown(), "secret: generated for a single-node cluster");
    }
    // With `fsGroup`, Kubernetes lets the group write every file of a volume when it mounts it.
    if fs::symlink_metadata(&path).is_ok_and(|it| it.mode() & 0o777 == 0o660) {
        // If this fails, `read` reports the mode.
        let _ = fs::set_permissions(&path, Permissions::from_mode(0o600));
    }
    let copy = fs::read_to_string(data_dir.join(GENERATED_COPY)).unwrap_or_default();
    if ClusterSecret::parse(&copy).is_ok() && is_damaged(&path, &copy) {
        warn!(file = %path.shown(), "secret: damaged; restored from its copy");
        write_atomic(data_dir, GENERATED_FILE, copy.as_bytes())?;
    }
    let secret = read(&path)?;
    if secret.to_text() != copy {
        write_atomic(data_dir, GENERATED_COPY, secret.to_text().as_bytes())?;
    }
    Ok(secret)
}

/// Returns whether the file is unreadable, empty, or as long as its copy but no secret. Any other
/// content may be an operator's attempt to replace the secret, which must not be undone.
fn is_damaged(path: &Path, copy: &str) -> bool {
    match fs::read(path) {
        Ok(bytes) if bytes.len() == copy.len() => {
            text::decode(&bytes).ok().is_none_or(|it| parse(text::trim(&it)).is_err())
        }
        Ok(bytes) => bytes.is_empty(),
        Err(error) => IoFault::of(&error) == Some(IoFault::Device),
    }
}

/// Generates a secret and returns it in the file format.
#[must_use]
pub fn draw() -> String {
    ClusterSecret::from_bytes(rand::random()).to_text()
}

/// Generates a secret and writes it to a new file with mode 0600. Never overwrites a file. With
/// `if_absent`, an existing valid secret counts as success.
///
/// # Errors
/// [`Fatal::Usage`] if the file exists or cannot be written.
pub fn create(path: &Path, if_absent: bool) -> Result<(), Fatal> {
    match (write(path)?, if_absent) {
        (true, _) => Ok(()),
        (false, true) => read(path).map(|_| ()),
        (false, false) => Err(Fatal::Usage(format!(
            "{} exists, and a secret that nodes may use is never overwritten; name another file, \
             or keep this one with --if-absent",
            path.shown()
        ))),
    }
}

/// Reads a secret file and checks its permissions.
pub(crate) fn read(path: &Path) -> Result<ClusterSecret, Fatal> {
    read_for(Key::SecretFile, path)
}

/// Like [`read`], for the file that `setting` names.
pub(crate) fn read_for(setting: Key, path: &Path) -> Result<ClusterSecret, Fatal> {
    let user = rustix::process::geteuid().as_raw();
    let refused = |why: String| Fatal::Usage(format!("the secret file {} {why}", path.shown()));
    let unreadable = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => refused(format!(
            "does not exist; make one with `kvnode secret --out FILE` and copy it to each node \
             (--{setting})"
        )),
        io::ErrorKind::PermissionDenied => refused(format!(
            "cannot be read by user {user}: {error}; change its owner or group, in Kubernetes \
             with `fsGroup` (--{setting})"
        )),
        _ => refused(format!("cannot be read: {error} (--{setting})")),
    };
    let file = File::open(path).map_err(unreadable)?;
    let metadata = file.metadata().map_err(unreadable)?;
    let mode = metadata.mode() & 0o777;
    let chmod = |problem: &str| {
        refused(format!(
            "{problem} (mode {mode:03o}); run `chmod 600 {}`, or in Kubernetes mount it with \
             `defaultMode: 0440`",
            path.shown()
        ))
    };
    match exposure(mode, metadata.uid(), user) {
        Exposure::Private => {}
        Exposure::PublicMount => warn!(
            file = %path.shown(),
            "secret: readable by all users; restrict it to the node's group, in Kubernetes with \
             `defaultMode: 0440` and `fsGroup`"
        ),
        Exposure::Public => return Err(chmod("can be read by all users")),
        Exposure::Writable => return Err(chmod("can be written by other users")),
        Exposure::ForeignOwner => {
            return Err(refused(format!(
                "can be written by its owner, user {} (mode {mode:03o}); `chown` it to root or to \
                 the node's user, {user}",
                metadata.uid()
            )));
        }
    }
    let mut bytes = Vec::new();
    file.take(BYTES_MAX + 1).read_to_end(&mut bytes).map_err(unreadable)?;
    if bytes.len() as u64 > BYTES_MAX {
        return Err(refused(format!(
            "is longer than the limit of {BYTES_MAX} bytes (--{setting})"
        )));
    }
    match parse(text::trim(&text::decode(&bytes).map_err(unreadable)?)) {
        Ok(secret) if secret == placeholder() => {
            Err(refused("holds a publicly known value (`kvnode secret`)".to_owned()))
        }
        Ok(secret) => Ok(secret),
        Err(expected) => Err(refused(format!("holds no secret: {expected} (`kvnode secret`)"))),
    }
}

/// Parses the output of `kvnode secret`, or a random string, which may be wrapped.
fn parse(text: &str) -> Result<ClusterSecret, String> {
    ClusterSecret::parse(text).or_else(|expected| {
        let string: String = text.lines().map(str::trim).collect();
        // A damaged copy of a secret, or a file that is no secret, such as a certificate.
        let is_mistake = string.contains("quorate-secret-") || string.contains(char::is_whitespace);
        if is_mistake
            || string.chars().count() < STRING_CHARS_MIN
            || BTreeSet::from_iter(string.chars()).len() < DISTINCT_CHARS_MIN
        {
            return Err(format!(
                "{expected}, or at least {STRING_CHARS_MIN} random characters without spaces"
            ));
        }
        Ok(ClusterSecret::from_bytes(mac(STRING_SALT, &[string.as_bytes()])))
    })
}

/// Who besides the node can access a secret file.
#[derive(Debug, PartialEq, Eq)]
enum Exposure {
    /// At most its group can read it.
    Private,
    /// Everyone can read it, and the node's user cannot change that: Kubernetes' default.
    PublicMount,
    /// Everyone can read it, and the node's user owns it.
    Public,
    /// Its group or everyone can write it.
    Writable,
    /// Its owner can write it, and is neither root nor the node's user.
    ForeignOwner,
}

fn exposure(mode: u32, owner: u32, user: u32) -> Exposure {
    let allows = |bits| mode & bits != 0;
    if !allows(0o077) {
        // Any owner is accepted, so that root can run a node with the service user's file.
        Exposure::Private
    } else if allows(0o022) {
        Exposure::Writable
    } else if allows(0o200) && owner != user && owner != 0 {
        Exposure::ForeignOwner
    } else if !allows(0o004) {
        Exposure::Private
    } else if owner == user {
        Exposure::Public
    } else {
        Exposure::PublicMount
    }
}

/// Atomically writes a new secret unless `path` exists. Returns whether it wrote one.
fn write(path: &Path) -> Result<bool, Fatal> {
    let failed = |error: io::Error| {
        Fatal::Usage(format!("cannot write the secret file {}: {error}", path.shown()))
    };
    if path.exists() {
        return Ok(false);
    }
    let directory = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    let name = path.file_name().ok_or_else(|| failed(io::ErrorKind::InvalidInput.into()))?;
    let temporary = format!(".{}.{}.new", name.to_string_lossy(), std::process::id());
    let temporary = directory.join(temporary);
    let made = || -> io::Result<bool> {
        let mut file = OpenOptions::new()
            .create(true)
            .truncate(true)
            .write(true)
            .mode(0o600)
            .open(&temporary)?;
        file.write_all(draw().as_bytes())?;
        file.sync_all()?;
        // Unlike a rename, a hard link does not replace a file that was created concurrently.
        match fs::hard_link(&temporary, path) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            Err(error) => Err(error),
        }
    };
    let made = made();
    // The temporary file may not exist.
    let _ = fs::remove_file(&temporary);
    let made = made.map_err(failed)?;
    File::open(directory).and_then(|handle| handle.sync_all()).map_err(failed)?;
    Ok(made)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(result: Result<impl std::fmt::Debug, Fatal>) -> String {
        match result {
            Err(Fatal::Usage(message)) => message,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_secret_is_made_once_and_kept() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("cluster.secret");
        create(&path, false).unwrap();
        let first = read(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert!(usage(create(&path, false)).contains("is never overwritten"));
        create(&path, true).unwrap();
        assert_eq!(read(&path).unwrap(), first);
        assert_eq!(fs::read_dir(home.path()).unwrap().count(), 1, "something is left beside it");
        create(&home.path().join("other"), true).unwrap();
        assert_ne!(read(&home.path().join("other")).unwrap(), first);
    }

    #[test]
    fn the_placeholder_is_fixed_and_rejected_as_a_secret() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("cluster.secret");
        create(&path, false).unwrap();
        let digits = hex::encode("quorate cluster without a secret");
        fs::write(&path, format!("quorate-secret-1 {digits}\n")).unwrap();
        assert!(usage(read(&path)).contains("publicly known"));
    }

    #[test]
    fn mounted_secrets_are_accepted_and_exposed_ones_are_not() {
        for (mode, owner, user, expected) in [
            (0o440, 0, 1000, Exposure::Private),
            (0o640, 0, 1000, Exposure::Private),
            (0o440, 0, 0, Exposure::Private),
            (0o600, 1000, 0, Exposure::Private),
            (0o644, 0, 1000, Exposure::PublicMount),
            (0o444, 0, 1000, Exposure::PublicMount),
            (0o644, 0, 0, Exposure::Public),
            (0o444, 1000, 1000, Exposure::Public),
            (0o660, 0, 1000, Exposure::Writable),
            (0o602, 1000, 1000, Exposure::Writable),
            (0o644, 1001, 1000, Exposure::ForeignOwner),
        ] {
            assert_eq!(exposure(mode, owner, user), expected, "{mode:o} of {owner} as {user}");
        }
        let home = tempfile::tempdir().unwrap();
        let (path, link) = (home.path().join("..data"), home.path().join("secret"));
        create(&path, false).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o440)).unwrap();
        std::os::unix::fs::symlink(&path, &link).unwrap();
        read(&link).unwrap();
    }

    #[test]
    fn encoding_and_line_ending_do_not_change_the_secret() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("cluster.secret");
        create(&path, false).unwrap();
        let line = format!("quorate-secret-1 {}", "aB".repeat(32));
        for (start, end) in [("", ""), ("", "\n"), ("", " \r\n"), ("\u{feff}", "\r\n\r\n")] {
            let text = format!("{start}{line}{end}");
            let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            for bytes in [text.into_bytes(), utf16] {
                fs::write(&path, bytes).unwrap();
                assert_eq!(read(&path).unwrap(), ClusterSecret::from_bytes([0xab; 32]));
            }
        }
    }

    #[test]
    fn a_random_string_is_the_same_secret_in_every_version() {
        let digits = "0f08edfd739f4733cf5af104e626e5c6a5d96aa72cf52ce76b97ab8adfd7d1b0";
        let secret = parse("k3JvQ9x1LmZ0pTa7\r\nYe5Rb2Nw8Hc4Ud6S").unwrap();
        assert_eq!(secret.to_text(), format!("quorate-secret-1 {digits}\n"));
        let pem = format!("-----BEGIN CERTIFICATE-----\n{digits}");
        for bad in [&digits[..31], &"x".repeat(40), &secret.to_text()[..70], &pem] {
            assert!(parse(bad).unwrap_err().contains("32 random characters"), "{bad}");
        }
    }

    #[test]
    fn a_generated_secret_survives_a_mount_with_a_group() {
        let home = tempfile::tempdir().unwrap();
        let (first, path) = (load_or_generate(home.path()).unwrap(), home.path().join("secret"));
        fs::set_permissions(&path, Permissions::from_mode(0o660)).unwrap();
        assert_eq!(load_or_generate(home.path()).unwrap(), first);
        fs::set_permissions(&path, Permissions::from_mode(0o666)).unwrap();
        assert!(usage(load_or_generate(home.path())).contains("can be written"));
    }

    #[test]
    fn a_generated_secret_is_restored_after_damage_but_not_after_an_edit() {
        let home = tempfile::tempdir().unwrap();
        let (first, path) = (load_or_generate(home.path()).unwrap(), home.path().join("secret"));
        let good = fs::read(&path).unwrap();
        let flipped = [0, 16, 40, good.len() - 1].map(|at| {
            let mut bad = good.clone();
            bad[at] ^= 0x80;
            bad
        });
        for bad in flipped.into_iter().chain([Vec::new(), vec![0; good.len()]]) {
            fs::write(&path, bad).unwrap();
            assert_eq!(load_or_generate(home.path()).unwrap(), first);
            assert_eq!(fs::read(&path).unwrap(), good);
        }
        fs::write(&path, "hunter2").unwrap();
        assert!(usage(load_or_generate(home.path())).contains("holds no secret"));
        fs::write(&path, draw()).unwrap();
        let second = load_or_generate(home.path()).unwrap();
        fs::write(&path, "").unwrap();
        assert!(second != first && load_or_generate(home.path()).unwrap() == second);
    }

    #[test]
    fn each_bad_file_gets_its_sentence() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("cluster.secret");
        assert!(usage(read(&path)).contains("does not exist; make one with `kvnode secret"));
        create(&path, false).unwrap();
        for mode in [0o644, 0o604, 0o620, 0o777] {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            let said = usage(read(&path));
            assert!(said.contains(&format!("(mode {mode:03o})")), "{said}");
            assert!(said.contains("`chmod 600 "), "{said}");
        }
        for content in ["", "hunter2", "quorate-secret-2 00"] {
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
            fs::write(&path, content).unwrap();
            for said in [usage(read(&path)), usage(create(&path, true))] {
                assert!(said.contains("holds no secret: expected one line"), "{said}");
                assert!(said.contains("cluster.secret") && !said.contains("hunter2"), "{said}");
            }
        }
        assert!(usage(create(&home.path().join("no/dir"), false)).contains("cannot write"));
    }
}
