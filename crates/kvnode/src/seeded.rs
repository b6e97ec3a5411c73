//! Enables the seeded bug named in the environment, in debug builds, and logs its hits.

use std::thread;
use std::time::Duration;

use quorate_bugs::{Bugs, VARIABLE};
use quorate_config::Environment;
use quorate_node::Fatal;
use tracing::{info, warn};

/// Short, so that the count is likely to be logged before a test kills the node.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the bug named in the environment, if any, and starts logging its trigger count.
///
/// # Errors
/// The name is unknown. The message lists the valid names.
pub fn from_environment(environment: &Environment) -> Result<Bugs, Fatal> {
    // `VARIABLE` is `None` in a release, so the compiler removes the rest.
    let Some(name) = VARIABLE.and_then(|variable| environment.get(variable)) else {
        return Ok(Bugs::default());
    };
    let bugs = Bugs::named(name).map_err(Fatal::Usage)?;
    warn!(
        bug = name,
        "seeded bug: enabled, so this node misbehaves on purpose; never use it with real data"
    );
    thread::Builder::new()
        .name("seeded-bug".to_owned())
        .spawn(report)
        .map_err(|error| Fatal::Bug(format!("cannot start a thread: {error}")))?;
    Ok(bugs)
}

/// Logs the count whenever it has grown.
fn report() {
    let mut logged = 0;
    loop {
        thread::sleep(POLL_INTERVAL);
        let count = Bugs::reached();
        if count > logged {
            info!(count, "seeded bug: reached");
            logged = count;
        }
    }
}
