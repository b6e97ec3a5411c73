//! Reads the settings again on SIGHUP. Only the log level takes effect without a restart.
//!
//! The node handles the same signal for its certificates.

use std::io;

use quorate_config::{EffectiveSetting, Key, Resolved, Source};
use quorate_node::Fatal;
use tokio::signal::unix::{SignalKind, signal};
use tracing::{error, info, warn};

use crate::telemetry::FilterHandle;

/// Starts the thread that calls `read` on each SIGHUP. `running` has the settings of the start.
///
/// # Errors
/// The thread or its signal handler cannot be set up.
pub fn on_hangup(
    running: Vec<EffectiveSetting>,
    filter: FilterHandle,
    read: impl Fn() -> Result<Resolved, Fatal> + Send + 'static,
) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let mut hangup = runtime.block_on(async { signal(SignalKind::hangup()) })?;
    let run = move || {
        while runtime.block_on(hangup.recv()).is_some() {
            let read = read().map_err(|fatal| fatal.to_string());
            if let Err(why) = read.and_then(|new| apply(&running, &new, &filter)) {
                error!(why, "settings: not reloaded; nothing has changed");
            }
        }
    };
    std::thread::Builder::new().name("reload".to_owned()).spawn(run).map(drop)
}

fn apply(
    running: &[EffectiveSetting],
    new: &Resolved,
    filter: &FilterHandle,
) -> Result<(), String> {
    filter.set(&new.config.log_filter)?;
    // The source explains why an edit has no effect if a flag or a variable overrides the file.
    if let Some(level) = new.settings.iter().find(|it| it.key == Key::LogLevel) {
        info!(log_level = level.value, source = %level.source, "settings: log level reloaded");
    }
    let settings = needing_restart(running, &new.settings).join(", ");
    if !settings.is_empty() {
        warn!(settings, "settings: changed, but not in effect; restart the node to apply them");
    }
    Ok(())
}

/// Names the settings that the operator has changed, without the defaults that follow from them.
fn needing_restart(running: &[EffectiveSetting], new: &[EffectiveSetting]) -> Vec<&'static str> {
    let is_given = |it: &EffectiveSetting| !matches!(it.source, Source::Default(_));
    let changed = running.iter().zip(new).filter(|(old, new)| {
        old.key != Key::LogLevel && old.value != new.value && (is_given(old) || is_given(new))
    });
    changed.map(|(old, _)| old.key.name()).collect()
}
