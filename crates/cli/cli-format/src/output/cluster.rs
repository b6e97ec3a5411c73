//! Output of `status`, `nodes` and `locate` in each format.

use std::io;
use std::time::Duration;

use quorate_proto::version::RECOVERY_LEVEL;
use serde_json::Value;

use self::gossip::Gossip;
use super::describe;
use super::json::Object;
use super::table::{Align, Column, Severity, Table, painted};
use super::{Output, color_wanted};
use crate::output::duration;
use crate::output::encoding::escape;
use crate::output::format::Format;
use crate::output::view::{ClusterView, META, NodeView, node_names};
use crate::output::wire::{DiskLevel, DiskStatus, GetStatusResponse, NodePhase, ReplicaRole};
use crate::output::wire::{KeyspaceMode, std_duration};

mod gossip;
mod shards;
mod tokens;
mod tolerance;

pub use tokens::ExpiringToken;

const NODES: [Column; 12] = [
    Column("NODE", Align::Left),
    Column("ADDRESS", Align::Left),
    Column("STATE", Align::Left),
    Column("LEADS", Align::Right),
    Column("REPLICAS", Align::Right),
    Column("KEYS", Align::Right),
    Column("BYTES", Align::Right),
    Column("DISK", Align::Right),
    Column("FREE", Align::Right),
    Column("REUSABLE", Align::Right),
    Column("MEMORY", Align::Right),
    Column("UPTIME", Align::Right),
];

const RECOVERY_HINT: &str =
    "  • if the missing nodes cannot return, see `kvctl shard recover --help`";

/// Returns whether a shard lacks the majority of its voters while the meta group serves.
fn can_recover_shards(view: &ClusterView) -> bool {
    view.map.as_ref().is_some_and(|map| map.cluster_version >= RECOVERY_LEVEL)
        && view.shards.iter().any(|shard| shard.id == META && shard.unavailable.is_none())
        && view.user_shards().any(|shard| {
            let present = shard.voters.iter().filter(|node| shard.present.contains(node)).count();
            shard.unavailable.is_some() && present <= shard.voters.len() / 2
        })
}

impl Output {
    /// Prints `status`: the summary, the problems, the expiring tokens, then the nodes.
    pub fn status(&mut self, view: &ClusterView, expiring: &[ExpiringToken]) -> io::Result<()> {
        let problems = view.problems();
        // These refuse writes on purpose, so they are not problems.
        let keyspaces = view.map.iter().flat_map(|map| map.all_keyspaces());
        let inactive = keyspaces.filter(|it| it.mode() != KeyspaceMode::Active);
        let inactive =
            Vec::from_iter(inactive.map(|it| (escape(it.name.as_bytes()), it.mode().name())));
        match self.format_or(Format::Table) {
            Format::Json => {
                let modes = (!inactive.is_empty()).then(|| Value::from_iter(inactive));
                let value = Object::new()
                    .with("summary", view.summary())
                    .with("healthy", view.healthy())
                    .with("shards", view.user_shards().count())
                    .with("serving", view.serving())
                    .with("problems", problems)
                    .with("nodes", nodes_json(view))
                    .with_some("inactive_keyspaces", modes)
                    .with_some("fault_tolerance", tolerance::json(view))
                    .with_some("expiring_tokens", tokens::json(expiring));
                self.json(&value.into())
            }
            Format::Raw => self.line(view.summary()),
            Format::Tsv => {
                self.fields(&["summary", &view.summary()])?;
                inactive.iter().try_for_each(|(name, mode)| self.fields(&["mode", name, mode]))?;
                for [user, name, expires] in expiring.iter().map(ExpiringToken::fields) {
                    self.fields(&["token", &user, &name, &expires])?;
                }
                problems
                    .iter()
                    .try_for_each(|problem| self.fields(&["problem", &escape(problem.as_bytes())]))
            }
            Format::Table => {
                let color = self.color;
                let severity = if view.healthy() { Severity::Plain } else { Severity::Error };
                self.line(painted(severity, &view.summary(), color))?;
                for problem in &problems {
                    let line = format!("  • {}", escape(problem.as_bytes()));
                    self.line(painted(Severity::Warning, &line, color))?;
                }
                if can_recover_shards(view) {
                    self.line(painted(Severity::Warning, RECOVERY_HINT, color))?;
                }
                for (name, mode) in &inactive {
                    let line = format!("  • keyspace {name} is in {mode} mode");
                    self.line(painted(Severity::Warning, &line, color))?;
                }
                for line in tokens::lines(expiring) {
                    self.line(painted(Severity::Warning, &format!("  • {line}"), color))?;
                }
                self.line("")?;
                self.table(&nodes_table(view, None))?;
                tolerance::lines(view)
                    .iter()
                    .try_for_each(|line| self.line(escape(line.as_bytes())))
            }
        }
    }

    /// Prints `nodes`: one row or object per node.
    pub fn nodes(&mut self, view: &ClusterView) -> io::Result<()> {
        match self.format_or(Format::Table) {
            Format::Json => nodes_json(view).iter().try_for_each(|node| self.json(node)),
            Format::Raw | Format::Tsv => view
                .nodes
                .iter()
                .try_for_each(|node| self.cells(&node_cells(node, NumberFormat::Exact))),
            Format::Table => {
                let (gossip, color) = (Gossip::of(view), self.color);
                self.table(&nodes_table(view, Some(&gossip)))?;
                let mut lines = gossip.broken_links();
                lines.try_for_each(|line| self.line(painted(Severity::Warning, &line, color)))
            }
        }
    }

    /// Writes a line of cells, separated by tabs.
    fn cells(&mut self, cells: &[String]) -> io::Result<()> {
        self.line(cells.join("\t"))
    }

    /// Clears the screen before a watched table is printed again.
    pub fn clear_screen(&mut self) -> io::Result<()> {
        if self.terminal && color_wanted() {
            // Cursor home, then clear to the end, so that the screen does not flicker.
            self.bytes(b"\x1b[H\x1b[J")?;
        }
        Ok(())
    }
}

fn nodes_table(view: &ClusterView, gossip: Option<&Gossip<'_>>) -> Table {
    let extra = gossip.iter().flat_map(|_| gossip::COLUMNS);
    let has_names = view.nodes.iter().any(|node| view.name_of(node).is_some());
    let extra = extra.chain(has_names.then_some(Column("NAME", Align::Left)));
    let mut table = Table::new(&NODES.into_iter().chain(extra).collect::<Vec<_>>());
    for node in &view.nodes {
        let severity = match (&node.problem, &node.status) {
            (None, _) => Severity::Plain,
            (Some(_), Err(_)) if node.maintenance_until_ms.is_some() => Severity::Warning,
            (Some(_), Err(_)) => Severity::Error,
            (Some(_), Ok(status)) => match status.phase() {
                NodePhase::StorageFailed => Severity::Error,
                _ => Severity::Warning,
            },
        };
        let mut cells = node_cells(node, NumberFormat::Rounded);
        cells.extend(gossip.iter().flat_map(|gossip| gossip.cells(node)));
        cells.extend(has_names.then(|| escape(view.name_of(node).unwrap_or("-").as_bytes())));
        table.row(severity, cells);
    }
    table
}

/// Returns the placeholder for an unknown value.
fn unknown() -> String {
    "-".into()
}

/// How numbers are formatted.
#[derive(Clone, Copy, PartialEq)]
enum NumberFormat {
    /// Machine-readable: plain integers, bytes and milliseconds.
    Exact,
    /// Human-readable: grouped digits, and sizes and durations with units.
    Rounded,
}

impl NumberFormat {
    fn count(self, count: u64) -> String {
        if self == NumberFormat::Exact { count.to_string() } else { describe::count(count) }
    }

    fn bytes(self, bytes: u64) -> String {
        if self == NumberFormat::Exact { bytes.to_string() } else { describe::bytes(bytes) }
    }

    fn duration(self, duration: Duration) -> String {
        match self {
            NumberFormat::Exact => millis(duration).to_string(),
            NumberFormat::Rounded => duration::format_rounded(duration),
        }
    }
}

fn node_cells(node: &NodeView, numbers: NumberFormat) -> Vec<String> {
    let name = node.id.map_or_else(unknown, |id| format!("n{id}"));
    let address = escape(node.address.as_bytes());
    let Ok(status) = &node.status else {
        let state = match () {
            () if node.refused => "refuses us",
            () if node.reachable_via_peers => "out of reach",
            () if node.maintenance_until_ms.is_some() => "maintenance",
            () => "silent",
        };
        let mut cells = vec![name, address, state.into()];
        cells.resize(NODES.len(), unknown());
        return cells;
    };
    let total = totals(status);
    let bytes = |value: Option<u64>| value.map_or_else(unknown, |value| numbers.bytes(value));
    let state = match node_state(status) {
        _ if node.is_leaving && status.ready => "leaving",
        "ready" if node.maintenance_until_ms.is_some() => "maintenance",
        state => state,
    };
    vec![
        name,
        address,
        state.into(),
        total.leads.to_string(),
        total.replicas.to_string(),
        numbers.count(total.keys),
        numbers.bytes(total.bytes),
        bytes(status.disk.as_ref().map(|disk| disk.used_bytes)),
        bytes(status.disk.as_ref().map(|disk| disk.free_bytes)),
        bytes(status.disk.as_ref().map(|disk| disk.reusable_bytes)),
        bytes(status.memory.as_ref().map(|memory| memory.resident_bytes)),
        status.uptime.as_ref().map_or_else(unknown, |up| numbers.duration(std_duration(up))),
    ]
}

fn disk_level(disk: &DiskStatus) -> &'static str {
    match disk.level() {
        DiskLevel::Unspecified => "unknown",
        DiskLevel::Ok => "ok",
        DiskLevel::Low => "low",
        DiskLevel::Critical => "critical",
    }
}

fn node_state(status: &GetStatusResponse) -> &'static str {
    match status.phase() {
        _ if !status.live => "stuck",
        NodePhase::Forming => "forming",
        NodePhase::Starting => "starting",
        NodePhase::Draining => "draining",
        NodePhase::StorageFailed => "storage failed",
        NodePhase::Ready | NodePhase::Unspecified if status.ready => "ready",
        NodePhase::Ready | NodePhase::Unspecified => "not ready",
    }
}

/// Totals over the shards of a node, without the meta group.
#[derive(Default)]
struct Totals {
    leads: usize,
    replicas: usize,
    keys: u64,
    bytes: u64,
}

fn totals(status: &GetStatusResponse) -> Totals {
    let mut total = Totals::default();
    for replica in status.replicas.iter().filter(|replica| replica.shard != META) {
        total.leads += usize::from(replica.role() == ReplicaRole::Leader);
        total.replicas += 1;
        total.keys += replica.keys;
        total.bytes += replica.bytes;
    }
    total
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn nodes_json(view: &ClusterView) -> Vec<Value> {
    let gossip = Gossip::of(view);
    view.nodes.iter().map(|node| node_json(node, view.name_of(node), &gossip)).collect()
}

fn node_json(node: &NodeView, name: Option<&str>, gossip: &Gossip<'_>) -> Value {
    let object = Object::new()
        .with("node_id", node.id)
        .with_some("name", name)
        .with("address", node.address.as_str())
        .with("answers", node.status.is_ok())
        .with("problem", node.problem.as_deref())
        .with_some("maintenance_until", node.maintenance_until_ms.map(describe::time))
        .with_some("gossip", gossip.json(node));
    let Ok(status) = &node.status else { return object.into() };
    let total = totals(status);
    let mut object = object
        .with("phase", node_state(status).replace(' ', "_"))
        .with("ready", status.ready)
        .with("live", status.live)
        .with("detail", status.detail.as_str())
        .with_some("uptime_ms", status.uptime.as_ref().map(|up| millis(std_duration(up))))
        .with("version", status.version.as_str())
        .with("commit", Some(status.commit.as_str()).filter(|it| !it.is_empty()))
        .with("pid", status.pid)
        .with("cluster_id", hex::encode(&status.cluster_id))
        .with("history", hex::encode(&status.history))
        .with("map_epoch", status.map_epoch)
        .with("leads", total.leads)
        .with("replicas", total.replicas)
        .with("keys", total.keys)
        .with("bytes", total.bytes)
        .with("clock_ms", status.clock_ms)
        .with_some("clock_ahead_ms", node.clock_ahead_ms);
    if let Some(disk) = &status.disk {
        object = object.with(
            "disk",
            Object::new()
                .with("used_bytes", disk.used_bytes)
                .with("free_bytes", disk.free_bytes)
                .with("total_bytes", disk.total_bytes)
                .with("reserve_bytes", disk.reserve_bytes)
                .with("writes_refused", disk.writes_refused)
                .with("reusable_bytes", disk.reusable_bytes)
                .with("level", disk_level(disk)),
        );
    }
    if let Some(memory) = &status.memory {
        object = object.with(
            "memory",
            Object::new()
                .with("resident_bytes", memory.resident_bytes)
                .with("budget_bytes", memory.budget_bytes)
                .with("delta_bytes", memory.delta_bytes)
                .with("delta_bytes_max", memory.delta_bytes_max),
        );
    }
    let peers = status.peers.iter().map(|peer| {
        Object::new()
            .with("node_id", peer.node_id)
            .with("connected", peer.connected)
            .with("address", peer.address.as_str())
            .with("detail", peer.detail.as_str())
            .with_some("silent_for_ms", peer.silent_for.as_ref().map(|d| millis(std_duration(d))))
            .with_some("clock_offset_ms", peer.clock_offset_ms)
            .into()
    });
    object.with("peers", peers.collect::<Vec<Value>>()).into()
}

/// The result of `locate`.
pub struct KeyLocation<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The part of it that is hashed.
    pub tag: &'a [u8],
    /// The hash of the tag.
    pub hash: u64,
    /// The shard of the hash, or `None` if no node sent a map.
    pub place: Option<ShardPlacement>,
}

/// The shard that owns a hash, from the cluster map.
pub struct ShardPlacement {
    /// The id of the shard.
    pub shard: u64,
    /// Its first and last hash, both inclusive.
    pub range: (u64, u64),
    /// Whether hashes play a part in placing the keys of its keyspace.
    pub is_hashed: bool,
    /// The epoch of the shard.
    pub shard_epoch: u64,
    /// The epoch of the map.
    pub map_epoch: u64,
    /// The nodes of its replicas, the preferred leader first.
    pub replicas: Vec<u64>,
    /// The leader, as far as the node that sent the map knows.
    pub leader: Option<u64>,
    /// The start and the exclusive end of the shard's keys; empty if unbounded.
    pub keys: (bytes::Bytes, bytes::Bytes),
    /// The nodes among `replicas` that hold read replicas.
    pub readers: Vec<u64>,
}

impl Output {
    /// Prints `locate`.
    pub fn location(&mut self, at: &KeyLocation<'_>) -> io::Result<()> {
        let hash = format!("{:016x}", at.hash);
        let is_hashed = at.place.as_ref().is_none_or(|place| place.is_hashed);
        let bounds = at.place.iter().flat_map(|it| [("start", &it.keys.0), ("end", &it.keys.1)]);
        let bounds = bounds.filter(|(_, key)| !key.is_empty());
        if self.format_or(Format::Table) == Format::Json {
            let mut object = Object::new().with_bytes("key", at.key);
            if is_hashed {
                object = object.with_bytes("tag", at.tag).with("hash", hash);
            }
            let object = match &at.place {
                None => object,
                Some(place) => object
                    .with("shard", place.shard)
                    .with_some("first", is_hashed.then(|| format!("{:016x}", place.range.0)))
                    .with_some("last", is_hashed.then(|| format!("{:016x}", place.range.1)))
                    .with("shard_epoch", place.shard_epoch)
                    .with("map_epoch", place.map_epoch)
                    .with("replica_node_ids", place.replicas.clone())
                    .with("leader_node_id", place.leader.unwrap_or(0))
                    .with_some(
                        "reader_node_ids",
                        Some(&place.readers[..]).filter(|it| !it.is_empty()),
                    ),
            };
            let object = bounds.fold(object, |object, (name, key)| object.with_bytes(name, key));
            return self.json(&object.into());
        }
        let mut facts = vec![("tag", escape(at.tag)), ("hash", hash)];
        if let Some(place) = &at.place {
            facts.push(("shard", place.shard.to_string()));
            facts.push(("range", format!("{:016x}–{:016x}", place.range.0, place.range.1)));
            facts.extend(bounds.map(|(name, key)| (name, escape(key))));
            facts.push(("replicas", node_names(&place.replicas)));
            if !place.readers.is_empty() {
                facts.push(("readers", node_names(&place.readers)));
            }
            let leader = place.leader.map_or_else(|| "unknown".into(), |node| format!("n{node}"));
            facts.push(("leader", leader));
        }
        facts.retain(|(name, _)| is_hashed || !matches!(*name, "tag" | "hash" | "range"));
        let plain = self.format_or(Format::Table) != Format::Table;
        facts.into_iter().try_for_each(|(name, fact)| match plain {
            true => self.fields(&[name, &fact]),
            false => self.line(format!("{name:<10}{fact}")),
        })
    }
}

#[cfg(test)]
mod tests;
