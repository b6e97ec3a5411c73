//! The wait of `node maintain`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::ProgressReporter;
use crate::command::cluster::TIMEOUT;
use crate::context::Context;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::view::group_names;
use crate::wire::GetStatusResponse;

/// How long the leaderships may take to move. A transfer that fails is repeated with a backoff.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until node `id` leads no group.
pub async fn wait_for_leaders(context: &Context, id: u64) -> Result<Exit> {
    let (started, mut progress) = (Instant::now(), ProgressReporter::new());
    loop {
        let responses = context.client.status(TIMEOUT).await;
        let statuses = Vec::from_iter(responses.into_iter().filter_map(|it| it.status.ok()));
        let message = match led_by(&statuses, id) {
            _ if statuses.is_empty() => format!("no node reports what n{id} leads"),
            groups if groups.is_empty() => {
                context.remark(format!("n{id} leads nothing, and can be stopped"));
                return Ok(Exit::Done);
            }
            groups => format!("n{id} still leads {}", group_names(&groups)),
        };
        if started.elapsed() >= HANDOVER_TIMEOUT {
            let advice = "its maintenance has begun, but check `kvctl status` before you stop it";
            return Err(Failure::new(Exit::No, format!("{message}; {advice}")));
        }
        progress.tick(context, message).await;
    }
}

/// Returns the groups that a node leads, by its own account or else by that of the others.
fn led_by(statuses: &[GetStatusResponse], id: u64) -> BTreeSet<u64> {
    let responds = statuses.iter().any(|it| it.node_id == id);
    let replicas = statuses.iter().filter(|it| !responds || it.node_id == id);
    let led = replicas.flat_map(|it| &it.replicas).filter(|it| it.leader_node_id == id);
    led.map(|it| it.shard).collect()
}
