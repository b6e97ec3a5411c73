//! The `AUTH` file: a node's copy of the users and roles. It is kept outside the database so that
//! requests are authenticated even while storage is opening or has failed.
//!
//! | Bytes | Field |
//! |---|---|
//! | 1 | Format: 1 |
//! | 4 | CRC-32C of the rest, little-endian |
//! | | A `StoredAuth` |

use std::io;
use std::path::Path;

use prost::Message;
use quorate_process::Fatal;
use quorate_proto::raft::v1::StoredAuth;
use quorate_proto::v1::AuthMode;
use quorate_storage::wait_for_resources;
use quorate_util::pinned::Shown;

use crate::identity::{open_offline, write_atomic};

const NAME: &str = "AUTH";
const FORMAT: u8 = 1;

/// Reads the file, or returns `None` if it does not exist.
pub fn read(directory: &Path) -> Result<Option<StoredAuth>, String> {
    let path = directory.join(NAME);
    match std::fs::read(&path) {
        Ok(bytes) => decode(&bytes).map(Some).ok_or_else(|| format!("{} is damaged", path.shown())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(format!("{} cannot be read: {error}", path.shown())),
    }
}

/// Replaces the file atomically and durably. Waits while no file can be opened.
pub fn write(directory: &Path, stored: &StoredAuth) -> Result<(), Fatal> {
    let bytes = encode(stored);
    Ok(wait_for_resources(|| write_atomic(directory, NAME, &bytes))?)
}

/// Removes a file left by an earlier node in this directory.
pub fn remove(directory: &Path) -> Result<(), Fatal> {
    match std::fs::remove_file(directory.join(NAME)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Fatal::Storage(format!("cannot remove {NAME} in {}: {error}", directory.shown())))
        }
        _ => Ok(()),
    }
}

/// Marks a stopped node's directory for an authentication reset and returns the node id.
/// Authentication is disabled once a majority of the meta group runs with this mark. Users and
/// roles are kept.
///
/// # Errors
/// The node is running, or its copy does not have authentication enabled.
pub fn mark_reset(directory: &Path) -> Result<u64, Fatal> {
    let (identity, dir) = open_offline(directory)?;
    let directory = dir.path();
    let state = read(directory).map_err(Fatal::Storage)?.and_then(|stored| stored.state);
    let Some(state) = state.filter(|state| state.mode() != AuthMode::Unspecified) else {
        let directory = directory.shown();
        return Err(Fatal::Usage(format!("auth is not enabled according to {directory}")));
    };
    write(directory, &StoredAuth { reset_of: state.enabled_at, state: Some(state) })?;
    dir.check_in_place()?;
    Ok(identity.node_id.0)
}

fn encode(stored: &StoredAuth) -> Vec<u8> {
    let message = stored.encode_to_vec();
    [&[FORMAT], &crc32c::crc32c(&message).to_le_bytes()[..], &message].concat()
}

fn decode(bytes: &[u8]) -> Option<StoredAuth> {
    let (checksum, message) = bytes.strip_prefix(&[FORMAT])?.split_first_chunk()?;
    let is_whole = u32::from_le_bytes(*checksum) == crc32c::crc32c(message);
    StoredAuth::decode(message).ok().filter(|stored| is_whole && stored.state.is_some())
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::AuthState;

    use super::*;

    #[test]
    fn the_bytes_of_the_auth_file_are_fixed_and_no_other_opens_the_node() {
        let state = AuthState { revision: 7, mode: AuthMode::Enabled.into(), ..Default::default() };
        let stored = StoredAuth { state: Some(state), reset_of: 5 };
        let bytes = encode(&stored);
        assert_eq!(hex::encode(&bytes), "013999c49d0a04080710021005");
        assert_eq!(decode(&bytes), Some(stored));
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 2;
            assert_eq!((decode(&flipped), decode(&bytes[..at])), (None, None), "byte {at}");
        }
    }
}
