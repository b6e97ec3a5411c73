//! The session token file, which carries the token from one command to the next as JSON.
//!
//! ```json
//! {"cluster_id":"…","history":"…","map_epoch":3,"parts":[{"shard":1,"index":812}]}
//! ```
//!
//! After a command in a CRDT keyspace, it also has `"seen":[[SHARD,"HEX"]]`.
//!
//! The file is locked while it is read, merged and written, so that concurrent commands do not
//! overwrite each other's entries.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::{Read as _, Seek as _, Write as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use quorate_client::crdt::CausalSession;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::wire::{SessionToken, SessionTokenPart};

/// The file named by `--session-token-file`.
#[derive(Debug)]
pub struct TokenFile {
    pub path: PathBuf,
    /// The session for CRDT keyspaces, which is read and saved with the token.
    pub session: CausalSession,
    /// The `seen` values that the session started with.
    loaded: Seen,
}

type Seen = BTreeSet<(u64, Bytes)>;

#[derive(Deserialize, Serialize)]
struct StoredToken {
    cluster_id: String,
    history: String,
    map_epoch: u64,
    parts: Vec<StoredPart>,
    #[serde(skip_serializing_if = "Option::is_none")]
    log_time: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    history_mark: Option<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    seen: Vec<(u64, String)>,
}

#[derive(Deserialize, Serialize)]
struct StoredPart {
    shard: u64,
    index: u64,
}

impl TokenFile {
    /// Creates a handle for `path`. [`TokenFile::check`] creates the file if necessary.
    pub fn new(path: &Path) -> TokenFile {
        TokenFile { path: path.to_owned(), session: CausalSession::default(), loaded: Seen::new() }
    }

    /// Reads the saved token. Returns `None` if the file is missing or empty.
    pub fn read(&mut self) -> Result<Option<SessionToken>> {
        let mut file = match File::open(&self.path) {
            Ok(file) => file,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(Failure::file(&self.path, &error)),
        };
        flock(&file, FlockOperation::LockShared).map_err(|error| self.failed(&error.into()))?;
        let Some((token, loaded)) = self.parse(&mut file)? else { return Ok(None) };
        loaded.iter().for_each(|(shard, seen)| self.session.absorb(*shard, seen.clone()));
        self.loaded = loaded;
        Ok(Some(token))
    }

    /// Checks that the file can be written. Called before the first request, so that a failure
    /// means that nothing was done.
    pub fn check(&self) -> Result<()> {
        self.open().map(drop)
    }

    fn open(&self) -> Result<File> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false);
        options.open(&self.path).map_err(|error| self.failed(&error))
    }

    /// Merges `seen` into the saved token.
    pub fn merge(&self, seen: &SessionToken) -> Result<()> {
        let failed = |error| self.failed(&error);
        let mut file = self.open()?;
        flock(&file, FlockOperation::LockExclusive).map_err(|error| failed(error.into()))?;
        let (mut token, mut saved) = self.parse(&mut file)?.unwrap_or_default();
        // Apply only this command's changes, because others may have saved theirs meanwhile.
        let current = Seen::from_iter(self.session.seen());
        saved.retain(|value| current.contains(value) || !self.loaded.contains(value));
        saved.extend(current.difference(&self.loaded).cloned());
        token.merge(seen).map_err(|_| {
            let path = self.path.display();
            Failure::new(
                Exit::Refused,
                format!(
                    "{path} holds the token of another cluster, or of this one before a restore; \
                     remove the file to start over"
                ),
            )
        })?;
        let stored = StoredToken {
            cluster_id: hex::encode(&token.cluster_id),
            history: hex::encode(&token.history),
            map_epoch: token.map_epoch,
            log_time: Some(token.log_time).filter(|time| *time != 0),
            history_mark: Some(token.history_mark).filter(|mark| *mark != 0),
            seen: saved.iter().map(|(shard, seen)| (*shard, hex::encode(seen))).collect(),
            parts: (token.parts.iter())
                .map(|part| StoredPart { shard: part.shard, index: part.index })
                .collect(),
        };
        let mut text = serde_json::to_vec(&stored).map_err(|error| failed(error.into()))?;
        text.push(b'\n');
        // Overwrite in place, in a single write. A rename would replace the locked inode.
        file.rewind().map_err(failed)?;
        file.write_all(&text).map_err(failed)?;
        file.set_len(text.len() as u64).map_err(failed)
    }

    fn parse(&self, file: &mut File) -> Result<Option<(SessionToken, Seen)>> {
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(|error| self.failed(&error))?;
        let text = quorate_tls::text::decode(&bytes).map_err(|error| self.failed(&error))?;
        let text = quorate_tls::text::trim(&text);
        if text.is_empty() {
            return Ok(None);
        }
        let wrong = |what: String| {
            let path = self.path.display();
            Failure::usage(format!("{path} does not hold a session token: {what}"))
        };
        let stored: StoredToken = serde_json::from_str(text)
            .map_err(|error| wrong(format!("{error}; for a login, use --bearer-file")))?;
        let id = |name: &str, text: &str| match hex::decode(text) {
            Ok(id) if id.len() == 16 => Ok(Bytes::from(id)),
            _ => Err(wrong(format!("{name} is not 32 hexadecimal digits"))),
        };
        let seen = stored.seen.iter().map(|(shard, text)| match hex::decode(text) {
            Ok(seen) => Ok((*shard, seen.into())),
            Err(_) => Err(wrong("seen is not hexadecimal".into())),
        });
        let token = SessionToken {
            cluster_id: id("cluster_id", &stored.cluster_id)?,
            history: id("history", &stored.history)?,
            map_epoch: stored.map_epoch,
            log_time: stored.log_time.unwrap_or(0),
            history_mark: stored.history_mark.unwrap_or(0),
            parts: (stored.parts.iter())
                .map(|part| SessionTokenPart { shard: part.shard, index: part.index })
                .collect(),
        };
        Ok(Some((token, seen.collect::<Result<_>>()?)))
    }

    fn failed(&self, error: &std::io::Error) -> Failure {
        Failure::file(&self.path, error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(cluster: u8, parts: &[(u64, u64)]) -> SessionToken {
        SessionToken {
            cluster_id: vec![cluster; 16].into(),
            history: vec![7; 16].into(),
            map_epoch: 3,
            log_time: 0,
            history_mark: 0,
            parts: (parts.iter())
                .map(|&(shard, index)| SessionTokenPart { shard, index })
                .collect(),
        }
    }

    #[test]
    fn the_greatest_log_time_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let mut file = TokenFile::new(&directory.path().join("token"));
        for log_time in [0, 9, 4] {
            file.merge(&SessionToken { log_time, ..token(1, &[(1, 1)]) }).unwrap();
        }
        assert_eq!(file.read().unwrap().unwrap().log_time, 9);
    }

    #[test]
    fn a_merge_keeps_the_greatest_index_of_each_shard() {
        let directory = tempfile::tempdir().unwrap();
        let mut file = TokenFile::new(&directory.path().join("token"));
        assert_eq!(file.read().unwrap(), None);
        file.merge(&token(1, &[(1, 1_000_000), (2, 5)])).unwrap();
        file.merge(&token(1, &[(1, 9), (3, 4)])).unwrap();
        let read = file.read().unwrap().unwrap();
        assert_eq!([1, 2, 3].map(|shard| read.index_of(shard)), [1_000_000, 5, 4]);
        assert_eq!(read.cluster_id, token(1, &[]).cluster_id);
    }

    /// Scripts keep the file, and newer and older kvctls share it.
    #[test]
    fn the_text_is_fixed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("token");
        let mut file = TokenFile::new(&path);
        file.merge(&token(1, &[(1, 812), (2, 5)])).unwrap();
        let text = concat!(
            r#"{"cluster_id":"01010101010101010101010101010101","#,
            r#""history":"07070707070707070707070707070707","map_epoch":3,"#,
            r#""parts":[{"shard":1,"index":812},{"shard":2,"index":5}]}"#,
        );
        assert_eq!(std::fs::read_to_string(&path).unwrap(), format!("{text}\n"));
        let newer = text.replace("\"parts\"", "\"added\":true,\"parts\"");
        std::fs::write(&path, newer).unwrap();
        assert_eq!(file.read().unwrap(), Some(token(1, &[(1, 812), (2, 5)])), "a field is added");

        let marked = SessionToken { history_mark: 5, ..token(1, &[(1, 813), (2, 5)]) };
        file.merge(&marked).unwrap();
        assert!(std::fs::read_to_string(&path).unwrap().ends_with("],\"history_mark\":5}\n"));
        assert_eq!(file.read().unwrap(), Some(marked));
    }

    #[test]
    fn a_foreign_token_and_a_malformed_file_are_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("token");
        let mut file = TokenFile::new(&path);
        file.merge(&token(1, &[(1, 1)])).unwrap();
        let before = std::fs::read(&path).unwrap();
        let foreign = file.merge(&token(2, &[(1, 2)])).unwrap_err();
        assert_eq!(foreign.exit, Exit::Refused);
        assert_eq!(std::fs::read(&path).unwrap(), before, "a refused merge left its mark");

        std::fs::write(
            &path,
            "{\"cluster_id\":\"00\",\"history\":\"\",\"map_epoch\":1,\"parts\":[]}",
        )
        .unwrap();
        let wrong = file.read().unwrap_err();
        assert_eq!(wrong.exit, Exit::Usage);
        assert!(wrong.message.ends_with("cluster_id is not 32 hexadecimal digits"), "{wrong}");
    }
}
