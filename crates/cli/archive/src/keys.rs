//! Reads and generates age keys. No error quotes a key, because it may be a private one.

// The library prefers post-quantum keys, but most installed versions of age have only X25519.
#![allow(deprecated)]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use age::secrecy::ExposeSecret;
use age::{Encryptor, pq, x25519};
use quorate_tls::text;
use ring::agreement::{EphemeralPrivateKey, UnparsedPublicKey, X25519, agree_ephemeral};
use ring::rand::SystemRandom;

use crate::error::{Error, Result};
use crate::{directory, file};

/// Limits the header that every object has.
pub(crate) const RECIPIENTS_MAX: usize = 32;
/// The length of an X25519 key. A post-quantum key has thousands of characters.
const LABEL_LENGTH: usize = 62;
const PRIVATE_PREFIX: &str = "AGE-SECRET-KEY-";

/// The public keys that new backups are encrypted to.
#[derive(Default)]
pub struct Recipients(BTreeMap<String, Box<dyn age::Recipient + Send + Sync>>);

/// The private keys that open backups.
#[derive(Default)]
pub struct Identities(BTreeMap<String, Box<dyn age::Identity + Send + Sync>>);

impl Recipients {
    /// Parses the keys, and the files with one on each line.
    ///
    /// # Errors
    /// A key is invalid, a file has none, or the keys cannot be used together.
    pub fn read(keys: &[String], files: &[PathBuf]) -> Result<Self> {
        let mut all = Self::default();
        for key in keys {
            all.add(text::trim(key)).map_err(|why| Error::invalid(format!("--recipient {why}")))?;
        }
        for path in files {
            read_keys("--recipients-file", path, |key| all.add(key))?;
        }
        if all.0.len() > RECIPIENTS_MAX {
            return Err(Error::invalid(format!(
                "--recipient and --recipients-file give {} keys, and the limit is {RECIPIENTS_MAX}",
                all.0.len()
            )));
        }
        if !all.is_empty() {
            all.encryptor()?;
        }
        Ok(all)
    }

    fn add(&mut self, text: &str) -> std::result::Result<(), &'static str> {
        if let Some(key) = text.parse::<x25519::Recipient>().ok().filter(is_usable) {
            self.0.insert(label(&key), Box::new(key));
        } else if let Ok(key) = text.parse::<pq::Recipient>() {
            self.0.insert(label(&key), Box::new(key));
        } else if text.contains(PRIVATE_PREFIX) {
            return Err("is a private key; a backup needs only the public one (age1...)");
        } else {
            return Err("is not a valid age public key (age1...); SSH and plugin keys are not \
                        supported");
        }
        Ok(())
    }

    /// Whether there is no key, so that nothing is encrypted.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The keys as a manifest names them.
    pub(crate) fn labels(&self) -> Vec<String> {
        self.0.keys().cloned().collect()
    }

    pub(crate) fn encryptor(&self) -> Result<Encryptor> {
        let keys = self.0.values().map(|key| &**key as &dyn age::Recipient);
        Encryptor::with_recipients(keys).map_err(|_| {
            Error::invalid("either all recipients or none must be post-quantum keys (age1pq1...)")
        })
    }
}

impl Identities {
    /// Reads files with one key on each line.
    ///
    /// # Errors
    /// A key is invalid, or a file has none.
    pub fn read(files: &[PathBuf]) -> Result<Self> {
        let mut all = Self::default();
        for path in files {
            read_keys("--identity", path, |key| all.add(key))?;
        }
        Ok(all)
    }

    fn add(&mut self, text: &str) -> std::result::Result<(), &'static str> {
        if let Ok(key) = text.parse::<x25519::Identity>() {
            self.0.insert(label(&key.to_public()), Box::new(key));
        } else if let Ok(key) = text.parse::<pq::Identity>() {
            self.0.insert(label(&key.to_public()), Box::new(key));
        } else if text.starts_with("age1") {
            return Err("is a public key; reading needs the private one (AGE-SECRET-KEY-...)");
        } else {
            return Err("is not a valid age private key (AGE-SECRET-KEY-...); SSH and plugin \
                        keys are not supported");
        }
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &dyn age::Identity> {
        self.0.values().map(|key| &**key as &dyn age::Identity)
    }

    /// Checks that one of the keys belongs to a recipient of the chain.
    pub(crate) fn require(&self, chain: &str, recipients: &[String]) -> Result<()> {
        if recipients.iter().any(|label| self.0.contains_key(label)) {
            return Ok(());
        }
        let fact = format!("chain {chain} is encrypted to {}", recipients.join(" and "));
        Err(match self.is_empty() {
            true => Error::Invalid(format!("{fact}; pass a private key with --identity FILE")),
            false => Error::Denied(format!("{fact}, and no --identity has the private key")),
        })
    }
}

/// Writes a private key to a new file that only its owner can read, and returns the public key.
///
/// # Errors
/// The file exists or cannot be written.
pub fn generate_identity(path: &Path) -> Result<String> {
    let failed = |error| Error::invalid(format!("cannot create {}: {error}", path.display()));
    let key = x25519::Identity::generate();
    let public = key.to_public().to_string();
    let mut file =
        File::options().write(true).create_new(true).mode(0o600).open(path).map_err(failed)?;
    writeln!(file, "# public key: {public}\n{}", key.to_string().expose_secret())
        .and_then(|()| file.sync_all())
        .and_then(|()| directory::sync(directory::parent(path)))
        .inspect_err(|_| drop(fs::remove_file(path)))
        .map_err(failed)?;
    Ok(public)
}

fn label(key: &impl ToString) -> String {
    key.to_string().chars().take(LABEL_LENGTH).collect()
}

/// Excludes points of low order, such as a placeholder of zeros, on which the library panics.
fn is_usable(key: &x25519::Recipient) -> bool {
    const BECH32: &str = "qpzry9x8gf2tvdw0s3jn54khce6mua7l";
    let text = key.to_string();
    let digits = text.chars().skip("age1".len()).filter_map(|digit| BECH32.find(digit));
    let bits = digits.flat_map(|digit| (0..5).rev().map(move |bit| (digit >> bit) as u8 & 1));
    let mut point = [0_u8; 32];
    bits.take(256).enumerate().for_each(|(at, bit)| point[at / 8] |= bit << (7 - at % 8));
    EphemeralPrivateKey::generate(&X25519, &SystemRandom::new())
        .and_then(|own| agree_ephemeral(own, &UnparsedPublicKey::new(&X25519, point), |_| ()))
        .is_ok()
}

/// Passes each line of a file to `add`, without comments and blank lines.
fn read_keys(
    flag: &str,
    path: &Path,
    mut add: impl FnMut(&str) -> std::result::Result<(), &'static str>,
) -> Result<()> {
    if path.to_string_lossy().contains(PRIVATE_PREFIX) {
        return Err(Error::invalid(format!("{flag} takes the name of a file, not a key")));
    }
    let invalid = |why: &str| Error::invalid(format!("{flag} {}: {why}", path.display()));
    let bytes = file::read_bytes(flag, path)?;
    if bytes.starts_with(b"age-encryption.org/") || bytes.starts_with(b"-----BEGIN AGE") {
        return Err(invalid("the file is itself encrypted; pass <(age --decrypt FILE) instead"));
    }
    // Keys are ASCII, so the encoding of a comment does not matter.
    let content = text::decode(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into());
    let mut has_key = false;
    for (line, number) in content.lines().flat_map(|line| line.split('\r')).zip(1..) {
        let key = text::trim(line.split('#').next().unwrap_or_default());
        if !key.is_empty() {
            add(key).map_err(|why| invalid(&format!("line {number} {why}")))?;
            has_key = true;
        }
    }
    if has_key { Ok(()) } else { Err(invalid("the file has no key")) }
}
