//! The file of `watch --resume-file`: `{"resume_token":"HEX"}`.

use std::fs::{self, File};
use std::io::{self, BufReader, Write as _};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::failure::{Failure, Result};

/// The least time between two saves, so that their syncs do not limit the rate of events.
const SAVE_INTERVAL: Duration = Duration::from_millis(200);

/// The position of a watch. Without a path, it is never saved.
pub struct ResumeFile<'a> {
    path: Option<&'a Path>,
    token: Bytes,
    saved: Bytes,
    saved_at: Instant,
}

impl<'a> ResumeFile<'a> {
    /// Reads the position. A missing or empty file has none.
    pub fn open(path: Option<&'a Path>) -> Result<Self> {
        let token = path.map(|path| read(path).map_err(|error| Failure::file(path, &error)));
        let token = token.transpose()?.unwrap_or_default();
        Ok(ResumeFile { path, token, saved: Bytes::new(), saved_at: Instant::now() })
    }

    /// Returns the resume token, which is empty for a new watch.
    pub fn token(&self) -> Bytes {
        self.token.clone()
    }

    /// Records that every event before `token` has been written out.
    pub fn advance(&mut self, token: Bytes) {
        self.token = token;
    }

    /// Waits until the position should be saved.
    pub async fn due(&self) {
        match self.outdated_path() {
            Some(_) => tokio::time::sleep_until(self.saved_at + SAVE_INTERVAL).await,
            None => std::future::pending().await,
        }
    }

    /// Replaces the file atomically if the position has changed.
    pub fn save(&mut self) -> Result<()> {
        let Some(path) = self.outdated_path() else { return Ok(()) };
        write(path, &self.token).map_err(|error| Failure::file(path, &error))?;
        (self.saved, self.saved_at) = (self.token(), Instant::now());
        Ok(())
    }

    /// Adds the remedy to a failure that the saved position would cause again.
    pub fn advise(&self, mut failure: Failure) -> Failure {
        let reason = failure.request.as_ref().map(|request| request.reason);
        if let Some(path) = self.path.filter(|_| !self.token.is_empty())
            && matches!(reason, Some("COMPACTED" | "BAD_TOKEN" | "TOKEN_FOREIGN"))
        {
            failure.message += &format!("; remove {} to start over", path.display());
        }
        failure
    }

    fn outdated_path(&self) -> Option<&'a Path> {
        self.path.filter(|_| self.token != self.saved)
    }
}

fn read(path: &Path) -> io::Result<Bytes> {
    let metadata = match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Bytes::new()),
        metadata => metadata?,
    };
    // Saving would replace a device such as /dev/null.
    if !metadata.is_file() {
        return Err(io::Error::other("is not a regular file"));
    }
    if metadata.len() == 0 {
        return Ok(Bytes::new());
    }
    let json: Value =
        serde_json::from_reader(BufReader::new(File::open(path)?)).unwrap_or_default();
    let token = json["resume_token"].as_str().and_then(|token| hex::decode(token).ok());
    token.map(Bytes::from).ok_or_else(|| io::Error::other("does not hold a resume token"))
}

/// The directory is not synced: losing the rename only repeats events.
fn write(path: &Path, token: &[u8]) -> io::Result<()> {
    let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
    let directory = path.parent().unwrap_or(&path);
    let mut file = tempfile::Builder::new().prefix(".kvctl-watch-").tempfile_in(directory)?;
    file.write_all(format!("{}\n", json!({ "resume_token": hex::encode(token) })).as_bytes())?;
    file.as_file().sync_data()?;
    file.persist(path)?;
    Ok(())
}
