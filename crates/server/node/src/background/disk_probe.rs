//! Syncs a small file while the log is idle, so that a slow disk is known before a write needs it,
//! and its recovery is noticed without one.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_router::node_context::NodeContext;
use quorate_util::platform::unnamed_file;
use tracing::debug;

/// The idle time before a probe.
const INTERVAL: Duration = Duration::from_secs(2);
/// The idle time while some node reports slow syncs, which are compared with those of this one.
const COMPARING_INTERVAL: Duration = Duration::from_millis(200);

/// Runs until the node stops.
pub(crate) async fn run(node_ctx: Arc<NodeContext>) {
    let mut file = None;
    loop {
        tokio::time::sleep(COMPARING_INTERVAL).await;
        let idle = if node_ctx.members.has_long_syncs() { COMPARING_INTERVAL } else { INTERVAL };
        let has_peers = node_ctx.map.get().is_some_and(|map| map.proto().nodes.len() > 1);
        if !has_peers || !node_ctx.engine.log_progress().syncs.is_idle_for(idle) {
            continue;
        }
        let node_ctx = node_ctx.clone();
        let probed = tokio::task::spawn_blocking(move || {
            node_ctx.engine.log_progress().syncs.time(|| probe(file, &node_ctx.config.data_dir))
        });
        let Ok(result) = probed.await else { return };
        // The file holds no data. Storage reports a full or failed disk itself.
        file = result.inspect_err(|error| debug!(%error, "disk: not probed")).ok();
    }
}

fn probe(file: Option<File>, data_dir: &Path) -> io::Result<File> {
    let file = match file {
        Some(file) => file,
        // The log may be on its own disk. `tempfile` may name its file for a moment, and after a
        // crash, a foreign name in that directory would count as damage.
        None => unnamed_file(&data_dir.join("log")).or_else(|_| tempfile::tempfile_in(data_dir))?,
    };
    file.write_all_at(&[1; 512], 0)?;
    file.sync_data()?;
    Ok(file)
}
