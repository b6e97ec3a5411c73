//! Operating system resource limits.

use std::sync::Arc;

use quorate_config::{Config, Key, LogStore};
use quorate_listener::{EVICTED_MAX, PENDING_MAX, peer_connections_max};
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

/// Returns the maximum number of files that a node with `others` peers may have open.
fn needed(config: &Config, others: usize, peer_connections: usize) -> u64 {
    let peers = config.peer_listen.map_or(0, |_| PENDING_MAX + peer_connections);
    let metrics = config.metrics_listen.map_or(0, |_| http::CONNECTIONS);
    let clients = (config.max_connections + PENDING_MAX) * (1 + config.etcd_listen.len());
    let http = config.http_listen.map_or(0, |_| config.max_http_connections + PENDING_MAX);
    let inbound = clients + http + peers + metrics;
    let log = match config.log_store {
        Some(LogStore::Sled) => 0,
        Some(LogStore::File) | None => config.memory.log_node / BYTES_PER_LOG_FILE,
    };
    let own = STORAGE_FILES + log + PROCESS_FILES;
    inbound as u64 + EVICTED_MAX + (others * CONNECTIONS_PER_PEER) as u64 + own
}

/// Raises the open file limit to the hard limit, or to what the configuration needs if the system
/// refuses that, as macOS does.
///
/// # Errors
/// The hard limit is too low. Failing now avoids failing to accept connections under load.
pub fn raise_open_files(config: &Config) -> Result<(), Fatal> {
    let others = config.initial_cluster.len().saturating_sub(1);
    let needed = needed(config, others, peer_connections_max(0));
    let mut limit = getrlimit(Resource::Nofile);
    if setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).is_ok() {
        limit.current = limit.maximum;
    }
    if limit.current.is_none_or(|current| current >= needed) {
        return Ok(());
    }
    if let Some(most) = limit.maximum
        && most < needed
    {
        let (key, value) = match config.http_listen {
            Some(_) if config.max_http_connections > config.max_connections => {
                (Key::MaxHttpConnections, config.max_http_connections)
            }
            _ => (Key::MaxConnections, config.max_connections),
        };
        return Err(Fatal::Usage(format!(
            "this process may open {most} files, but {key} = {value} needs {needed}; raise the \
             limit (ulimit -n) or lower --{key}"
        )));
    }
    limit.current = Some(needed);
    setrlimit(Resource::Nofile, limit)
        .map_err(|error| Fatal::Usage(format!("cannot raise the limit of open files: {error}")))
}

/// Raises the open file limit as the cluster grows. If the hard limit is too low, the node keeps
/// running and warns once for each new size.
pub async fn follow_map(config: Arc<Config>, map: MapCell) {
    let (mut maps, mut largest) = (map.watch(), 0);
    maps.mark_changed();
    while maps.changed().await.is_ok() {
        let Some(map) = map.get() else { continue };
        let nodes = map.proto().nodes.iter().filter(|node| !node.is_gone()).count();
        if nodes <= largest {
            continue;
        }
        largest = nodes;
        let needed = needed(&config, nodes - 1, peer_connections_max(nodes - 1));
        let limit = getrlimit(Resource::Nofile);
        if limit.current.is_none_or(|current| current >= needed) {
            continue;
        }
        let allowed = limit.maximum.map_or(needed, |most| most.min(needed));
        let raised = setrlimit(Resource::Nofile, Rlimit { current: Some(allowed), ..limit });
        if raised.is_err() || allowed < needed {
            warn!(
                nodes,
                needed, allowed, "open files: limit too low; raise it or lower --max-connections"
            );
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
