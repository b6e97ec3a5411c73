//! Syncs and reads small files, so that a slow disk is known before a request needs it, and its
//! recovery is noticed without one.

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_datadir::IDENTITY_FILE;
use quorate_router::context::RequestContext;
use quorate_router::node_context::NodeContext;
use quorate_router::read::from_disk;
use quorate_util::platform::{drop_cached_pages, unnamed_file};
use tracing::debug;

/// The idle time before a probe.
const INTERVAL: Duration = Duration::from_secs(2);
/// The idle time while some node reports slow syncs, which are compared with those of this one.
const COMPARING_INTERVAL: Duration = Duration::from_millis(200);

/// The interval between reads.
const READ_INTERVAL: Duration = Duration::from_secs(1);
/// A queue of reads is blamed on the disk only if one read takes this long, and otherwise on load.
const SLOW_READ: Duration = Duration::from_millis(25);
/// How many uncached reads one request or entry may need.
const READS_PER_REQUEST: u32 = 5;
const PAGE_BYTES: NonZeroU64 = NonZeroU64::new(4_096).unwrap();

fn has_peers(node_ctx: &NodeContext) -> bool {
    node_ctx.map.get().is_some_and(|map| map.proto().nodes.len() > 1)
}

/// Reads an uncached page as a request would, until the node stops. If the disk is slow, `delay` is
/// how long a request would take, including the wait for earlier reads.
pub(crate) async fn probe_reads(node_ctx: Arc<NodeContext>, delay: Arc<Mutex<Duration>>) {
    loop {
        tokio::time::sleep(READ_INTERVAL).await;
        if !has_peers(&node_ctx) {
            continue;
        }
        let (path, queued) = (node_ctx.config.data_dir.join(IDENTITY_FILE), Instant::now());
        let context = RequestContext::internal();
        let read = from_disk(&context, &node_ctx.read_threads, move || time_read(&path)).await;
        // Storage reports a failed disk itself.
        *delay.lock() = match read {
            Ok(Ok(took)) if took >= SLOW_READ => queued.elapsed().max(took * READS_PER_REQUEST),
            Ok(_) => Duration::ZERO,
            Err(_) => queued.elapsed(),
        };
    }
}

fn time_read(path: &Path) -> io::Result<Duration> {
    let file = File::open(path)?;
    drop_cached_pages(&file, 0, PAGE_BYTES);
    let started = Instant::now();
    file.read_at(&mut [0], 0)?;
    Ok(started.elapsed())
}

/// Syncs a file while the log is idle, until the node stops.
pub(crate) async fn probe_syncs(node_ctx: Arc<NodeContext>) {
    let mut file = None;
    loop {
        tokio::time::sleep(COMPARING_INTERVAL).await;
        let idle = if node_ctx.members.has_long_syncs() { COMPARING_INTERVAL } else { INTERVAL };
        if !has_peers(&node_ctx) || !node_ctx.engine.log_progress().syncs.is_idle_for(idle) {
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
