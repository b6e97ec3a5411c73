//! Decides at startup whether a node runs with a secret, and prevents a downgrade to none.
//!
//! A data directory counts as having used a secret unless it shows otherwise: it is new, the first
//! release wrote it, or `NO_SECRET` covers its last start. That file holds a boot counter, so a
//! start by an older version, which requires a secret and ignores the file, invalidates it too.

#[cfg(test)]
mod tests;

use std::{fs, io};

use quorate_config::{Config, Key};
use quorate_process::Fatal;
use quorate_proto::secret::ClusterSecret;
use quorate_proto::v1::AuthMode;
use quorate_util::pinned::Shown;
use tracing::warn;

use crate::identity::{DataDir, Identity, IdentityRecord, write_atomic};
use crate::{auth_file, secret};

const MARKER: &str = "NO_SECRET";

/// Counts a start in `dir`. Returns the identity of the node and its secret, if it has one.
/// Without a secret, `peer_listen` defaults to the client address.
///
/// # Errors
/// The directory or the secret cannot be used, or the node requires a secret and has none.
pub fn open(dir: DataDir, config: &mut Config) -> Result<(Identity, Option<ClusterSecret>), Fatal> {
    let last = dir.read_record(config.node_id)?;
    if let Some(file) = &config.secret_file {
        // Read first, so that a mistyped path does not count as a start with a secret.
        let mut secret = secret::read(&file.0)?;
        if let Some(other) = &config.accept_secret_file {
            secret = secret.accepting(&secret::read_for(Key::AcceptSecretFile, &other.0)?);
        }
        return with_secret(dir, config, secret);
    }
    let had_secret = last.as_ref().map_or(Ok(false), |last| has_used_secret(&dir, last))?;
    let founders = last.as_ref().and_then(|it| it.formed.as_ref()).map_or(0, |it| it.members.len());
    // A member may restart without --initial-cluster, and generating a secret would lock it out.
    let is_member_without_secret = founders > 1 && !had_secret;
    if !config.omits_secret() && !is_member_without_secret {
        let secret = secret::load_or_generate(dir.path())?;
        return with_secret(dir, config, secret);
    }
    if had_secret {
        return Err(secret_required(config, "has been used with a secret"));
    }
    if founders > 0 && is_auth_enabled(&dir) {
        return Err(secret_required(config, "belongs to a cluster with authentication"));
    }
    config.validate_without_secret().map_err(|error| Fatal::Usage(error.to_string()))?;
    // Written before the boot is counted, so that a crash in between leaves the marker valid.
    let boot = last.map_or(1, |last| last.boot_counter + 1);
    write_atomic(dir.path(), MARKER, format!("{boot}\n").as_bytes())?;
    let identity = Identity::open(dir, config.node_id)?;

    let address = *config.peer_listen.get_or_insert(config.listen);
    warn!(
        %address,
        "security: peers are not authenticated, so anyone who reaches this address can act as a \
         node; give all nodes a secret with --secret-file"
    );
    if config.shares_listener() && config.advertise.port != address.port() {
        warn!(
            %address,
            advertise = %config.advertise,
            "node: peers are served on the client port but will connect to another; unless that \
             port is forwarded, set --secret-file or --peer-listen"
        );
    }
    Ok((identity, None))
}

fn with_secret(
    dir: DataDir,
    config: &Config,
    secret: ClusterSecret,
) -> Result<(Identity, Option<ClusterSecret>), Fatal> {
    dir.remove(MARKER)?;
    Ok((Identity::open(dir, config.node_id)?, Some(secret)))
}

fn has_used_secret(dir: &DataDir, last: &IdentityRecord) -> Result<bool, Fatal> {
    let path = dir.path().join(MARKER);
    // This release removes the marker when it has a secret, so damage to its content is harmless.
    if dir.last_used_by_this_release() && path.exists() {
        return Ok(false);
    }
    let covered = match fs::read(&path) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).trim_end().parse().unwrap_or(0),
        Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
        Err(error) => {
            return Err(Fatal::Identity(format!("cannot read {}: {error}", path.shown())));
        }
    };
    Ok(last.boot_counter > covered && !dir.last_used_by_first_release())
}

/// A damaged copy does not count: the node serves no client until it has fetched a new one.
fn is_auth_enabled(dir: &DataDir) -> bool {
    let state = auth_file::read(dir.path()).ok().flatten().and_then(|stored| stored.state);
    state.is_some_and(|state| state.mode() != AuthMode::Unspecified)
}

/// The error for a data directory that requires the secret of its cluster.
pub(crate) fn secret_required(config: &Config, cause: &str) -> Fatal {
    Fatal::Usage(format!(
        "secret-file is not set, but the data directory {} {cause}; start the node with the \
         secret of its cluster (--secret-file or {})",
        config.data_dir.shown(),
        Key::SecretFile.env()
    ))
}
