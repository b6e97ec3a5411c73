//! Operating system resource limits.

use std::sync::Arc;

use quorate_config::{Config, LogStore};
use quorate_listener::{EVICTED_MAX, OpenFiles, peer_connections_max};
use quorate_multiraft::MapCell;
use quorate_process::Fatal;
use quorate_router::connections::CONNECTIONS_PER_PEER;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing::warn;

use crate::metrics::http;

/// Value files that are being read, and files for sled, for new values and for snapshots.
const STORAGE_FILES: u64 = quorate_storage::VALUE_READS_MAX as u64 + 48;
/// Live log bytes per file: half a segment, because segments also hold obsolete records.
const BYTES_PER_LOG_FILE: u64 = 8 << 20;
/// Standard streams, listeners, timers and the directory lock.
const PROCESS_FILES: u64 = 32;
/// The fewest files for connections with which a node starts.
const CONNECTION_FILES_MIN: u64 = 64;
/// The limit to ask for if the system refuses the hard one, as macOS does.
const FALLBACK_FILES: u64 = 10_240;

/// Returns the files that a node with `others` peers needs, apart from those in [`OpenFiles`].
fn needed(config: &Config, others: usize, peer_connections: usize) -> u64 {
    let peers = config.peer_listen.map_or(0, |_| peer_connections);
    let metrics = config.metrics_listen.map_or(0, |_| http::CONNECTIONS);
    let log = match config.log_store {
        Some(LogStore::Sled) => 0,
        Some(LogStore::File) | None => config.memory.log_node / BYTES_PER_LOG_FILE,
    };
    let own = STORAGE_FILES + log + PROCESS_FILES;
    (peers + metrics + others * CONNECTIONS_PER_PEER) as u64 + EVICTED_MAX + own
}

fn allowed() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u32::MAX.into())
}

/// Raises the open file limit as far as possible, and returns the files that connections may use.
///
/// # Errors
/// The limit is too low for the node itself.
pub fn raise_open_files(config: &Config) -> Result<OpenFiles, Fatal> {
    let limit = getrlimit(Resource::Nofile);
    if setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).is_err() {
        let current = Some(allowed().max(FALLBACK_FILES));
        // The node then makes do with the limit that it has.
        let _ = setrlimit(Resource::Nofile, Rlimit { current, ..limit });
    }
    let others = config.initial_cluster.len().saturating_sub(1);
    let (allowed, needed) = (allowed(), needed(config, others, peer_connections_max(0)));
    if allowed < needed + CONNECTION_FILES_MIN {
        return Err(Fatal::Usage(format!(
            "this process may open {allowed} files, but the node needs {}; raise the limit \
             (ulimit -n)",
            needed + CONNECTION_FILES_MIN
        )));
    }
    let listeners = config.peer_listen.iter().chain(&config.http_listen).count();
    Ok(OpenFiles::new((allowed - needed) as usize, 1 + listeners + config.etcd_listen.len()))
}

/// Keeps files for the peers as the cluster grows. Warns if that leaves fewer for clients than the
/// operator has asked for.
pub async fn follow_map(config: Arc<Config>, map: MapCell, files: Arc<OpenFiles>) {
    let (mut maps, mut largest) = (map.watch(), 0);
    let wanted = config.max_connections.max(config.max_http_connections);
    let is_chosen = wanted != config.memory.connections();
    maps.mark_changed();
    while maps.changed().await.is_ok() {
        let Some(map) = map.get() else { continue };
        let nodes = map.proto().nodes.iter().filter(|node| !node.is_gone()).count();
        if nodes <= largest {
            continue;
        }
        largest = nodes;
        let left =
            allowed().saturating_sub(needed(&config, nodes - 1, peer_connections_max(nodes - 1)));
        files.set_total(left.max(CONNECTION_FILES_MIN) as usize);
        let connections = files.share(0);
        if left < CONNECTION_FILES_MIN || is_chosen && connections < wanted {
            warn!(nodes, connections, wanted, "open files: limit too low; raise it (ulimit -n)");
        }
    }
}

/// Disables core dumps unless `--core-dumps` is set, because they would expose the secret, private
/// keys and data.
///
/// # Errors
/// The limit cannot be lowered.
pub fn forbid_core_dumps(config: &Config) -> Result<(), Fatal> {
    if config.core_dumps {
        return Ok(());
    }
    setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) })
        .map_err(|error| Fatal::Usage(format!("cannot disable core dumps: {error} (--core-dumps)")))
}
