//! Bearer token lookup, and the logins saved in the user's state directory.
//!
//! Each endpoint has a file with the login's expiry, in Unix seconds, and its token. A saved token
//! is used only if all endpoints have the same one. A token obtained over TLS is never sent without
//! TLS.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use etcetera::BaseStrategy;
use quorate_client::{Client, Endpoint};

use crate::cli::{GlobalArgs, TOKEN_VARIABLES};
use crate::failure::{Failure, Result};
use crate::output::remark;

/// How often a command that keeps running looks for a new token.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

fn files(global: &GlobalArgs) -> Result<Vec<PathBuf>> {
    let home = etcetera::choose_base_strategy();
    let home = home.map_err(|error| {
        Failure::usage(format!("cannot locate the directory for saved logins: {error}"))
    })?;
    let directory = home.state_dir().unwrap_or_else(|| home.data_dir()).join("quorate/logins");
    let scheme = if global.cacert.is_some() { "https" } else { "http" };
    let file =
        |text: &String| Ok(directory.join(format!("{scheme}-{}", text.parse::<Endpoint>()?)));
    global.endpoints.iter().map(file).collect()
}

fn now() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Returns the bearer token from `--bearer-file`, the environment or a saved login, in that order.
pub fn token(global: &GlobalArgs) -> Result<Option<String>> {
    if let Some(file) = &global.bearer_file {
        let token = quorate_tls::text::read(file).map_err(|error| Failure::file(file, &error))?;
        if token.is_empty() {
            remark(global.output, &format!("{} holds no token (--bearer-file)", file.display()));
        }
        return Ok(Some(token));
    }
    if !global.is_other_cluster
        && let Some(token) =
            TOKEN_VARIABLES.iter().flat_map(std::env::var).find(|token| !token.is_empty())
    {
        return Ok(Some(token));
    }
    let saved = || {
        let mut texts = files(global).ok()?.into_iter().map(|file| fs::read_to_string(file).ok());
        let text = texts.next()??;
        let (end, token) = text.trim().split_once(' ')?;
        let is_valid = end.parse().is_ok_and(|end: u64| now().as_secs() < end);
        (is_valid && texts.all(|other| other.as_ref() == Some(&text))).then(|| token.to_owned())
    };
    Ok(saved())
}

/// Follows a rotated token file or a new login, so that a command can outlast its first token.
pub async fn reload(global: GlobalArgs, client: Client) {
    // A pipe can be read only once, and an empty file is being rewritten.
    let is_readable = |file: &PathBuf| file.metadata().is_ok_and(|it| it.is_file() && it.len() > 0);
    loop {
        tokio::time::sleep(RELOAD_INTERVAL).await;
        if global.bearer_file.as_ref().is_none_or(is_readable)
            && let Ok(Some(token)) = token(&global)
        {
            // A malformed token leaves the previous one in use.
            let _ = client.set_bearer_token(&token);
        }
    }
}

/// Saves a login token in files that only their owner can read.
pub fn save(global: &GlobalArgs, token: &str, ttl: Duration) -> Result<()> {
    let text = format!("{} {token}\n", (now() + ttl).as_secs());
    for file in files(global)? {
        let write = || {
            let directory = file.parent().unwrap_or(&file);
            DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
            // An existing file may have looser permissions.
            let _ = fs::remove_file(&file);
            let mut new =
                OpenOptions::new().create_new(true).write(true).mode(0o600).open(&file)?;
            new.write_all(text.as_bytes())
        };
        write().map_err(|error| Failure::file(&file, &error))?;
    }
    Ok(())
}

/// Deletes the saved login.
pub fn delete(global: &GlobalArgs) -> Result<()> {
    files(global)?.iter().try_for_each(|file| match fs::remove_file(file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Failure::file(file, &error)),
        _ => Ok(()),
    })
}
