//! The output of `backup`.

use std::io;

use quorate_archive::{Chain, ChainState, Manifest, Omission, Pruned, Verification};
use quorate_backup::etcd::{Contents, ImportOptions};
use quorate_backup::{Backup, Restored};
use quorate_client::HoldStatus;
use quorate_client::api::{AuthMode, ImportAuthResponse};
use quorate_client::escape::controls;
use serde_json::Value;

use crate::cli::Format;
use crate::encoding::escape;
use crate::output::Output;
use crate::output::describe::{self, log_time, plural};
use crate::output::json::{Object, millis_up};
use crate::output::table::{Align, Column, Severity, Table};

/// A value, which a table rounds and TSV prints exactly.
enum Cell {
    Text(String),
    Count(u64),
    Bytes(u64),
}

fn text(text: impl Into<String>) -> Cell {
    Cell::Text(text.into())
}

impl Cell {
    fn format(&self, format: Format) -> String {
        match self {
            Cell::Text(text) => escape(text.as_bytes()),
            Cell::Count(count) if format == Format::Table => describe::count(*count),
            Cell::Bytes(bytes) if format == Format::Table => describe::bytes(*bytes),
            Cell::Count(number) | Cell::Bytes(number) => number.to_string(),
        }
    }
}

/// Prints a table or TSV lines. The raw format has only the first column.
fn rows<const N: usize>(
    output: &mut Output,
    headings: [&'static str; N],
    rows: impl IntoIterator<Item = [Cell; N]>,
) -> io::Result<()> {
    let (format, mut rows) = (output.format_or(Format::Table), rows.into_iter().peekable());
    let Some(first) = rows.peek() else { return Ok(()) };
    let columns = headings.iter().zip(first).map(|(heading, cell)| {
        Column(heading, if matches!(cell, Cell::Text(_)) { Align::Left } else { Align::Right })
    });
    let mut table = Table::new(&Vec::from_iter(columns));
    for cells in rows.map(|row| row.map(|cell| cell.format(format))) {
        match format {
            Format::Table => table.row(Severity::Plain, cells.into()),
            Format::Raw => output.line(&cells[0])?,
            _ => output.line(cells.join("\t"))?,
        }
    }
    if format == Format::Table { output.table(&table) } else { Ok(()) }
}

fn is_json(output: &Output) -> bool {
    output.format_or(Format::Table) == Format::Json
}

pub fn omissions(omitted: &[Omission]) -> Vec<String> {
    omitted.iter().map(|it| controls(format!("{} ({})", it.name, it.reason))).collect()
}

fn kind(manifest: &Manifest) -> &'static str {
    if manifest.sequence == 1 { "full" } else { "incremental" }
}

fn cut_kind(manifest: &Manifest) -> &'static str {
    if manifest.strict { "strict" } else { "causal" }
}

pub fn names(manifest: &Manifest) -> Vec<&str> {
    manifest.keyspaces.iter().map(|keyspace| &*keyspace.definition.name).collect()
}

pub fn size(manifest: &Manifest) -> u64 {
    manifest.objects.iter().map(|object| object.size).sum()
}

fn manifest_json(manifest: &Manifest, bytes: u64) -> Object {
    Object::new()
        .with("kind", kind(manifest))
        .with("chain", &*manifest.chain)
        .with("sequence", manifest.sequence)
        .with_time(manifest.time)
        .with("as_of", log_time(manifest.time))
        .with_log_time(manifest.time)
        .with("strict", manifest.strict)
        .with("keyspaces", names(manifest))
        .with("bytes", bytes)
        .with("omitted", omissions(&manifest.omitted))
        .with("compressed", manifest.compressed)
        .with("encrypted", manifest.is_encrypted())
        .with("users", manifest.has_users)
}

/// Prints one backup of `create`, and flushes it.
pub fn created(output: &mut Output, backup: &Backup) -> io::Result<()> {
    let manifest = &backup.manifest;
    match output.format_or(Format::Table) {
        Format::Raw => output.line(manifest.time.to_string())?,
        Format::Json => {
            let object = manifest_json(manifest, size(manifest))
                .with("keys", backup.keys)
                .with("changes", backup.changes)
                .with("took_ms", millis_up(backup.took))
                .with("in_catalog", backup.in_catalog)
                .with_some("full_because", backup.full_because.as_deref())
                .with_some("hold", backup.hold.as_deref());
            output.json(&object.into())?;
        }
        format => {
            // The rows of --follow are printed one by one, so the first leaves room for the rest.
            let width = if format == Format::Table { "incremental".len() } else { 0 };
            let cells = [
                text(&manifest.chain),
                text(format!("{:width$}", kind(manifest))),
                text(log_time(manifest.time)),
                text(cut_kind(manifest)),
                Cell::Count(backup.keys),
                Cell::Count(backup.changes),
                Cell::Bytes(size(manifest)),
            ];
            let headings = ["CHAIN", "KIND", "AS OF", "CUT", "KEYS", "CHANGES", "SIZE"];
            output.stream_row(&headings, &cells.map(|cell| cell.format(format)))?;
        }
    }
    output.flush()
}

/// Prints `list`.
pub fn chains(output: &mut Output, chains: &[Chain]) -> io::Result<()> {
    if is_json(output) {
        return chains.iter().try_for_each(|chain| output.json(&chain_json(chain)));
    }
    let cells = chains.iter().map(|chain| {
        let last = chain.last.as_ref();
        let known = |cell: fn(&Manifest) -> String| text(last.map_or("-".to_owned(), cell));
        [
            text(&chain.name),
            text(chain.state.name()),
            known(|last| last.source.cluster.chars().take(8).collect()),
            known(|last| log_time(last.start)),
            known(|last| log_time(last.time)),
            Cell::Count(last.map_or(0, |last| last.sequence)),
            Cell::Bytes(last.map_or(0, |last| last.chain_bytes)),
            known(|last| names(last).join(",")),
        ]
    });
    rows(output, ["CHAIN", "STATE", "CLUSTER", "FROM", "TO", "BACKUPS", "SIZE", "KEYSPACES"], cells)
}

fn chain_json(chain: &Chain) -> Value {
    let object = Object::new().with("chain", &*chain.name).with("state", chain.state.name());
    let object = match (&chain.state, &chain.last) {
        (ChainState::Damaged(error), _) => object.with("problem", error.to_string()),
        (_, None) => object,
        (_, Some(last)) => object
            .with("cluster", &*last.source.cluster)
            .with("from", last.start.to_string())
            .with("to", last.time.to_string())
            .with("from_utc", log_time(last.start))
            .with("to_utc", log_time(last.time))
            .with("backups", last.sequence)
            .with("bytes", last.chain_bytes)
            .with("keyspaces", names(last))
            .with("recipients", &*last.recipients)
            .with("users", last.has_users),
    };
    object.into()
}

/// Prints one chain of `list --all`.
pub fn backups(output: &mut Output, manifests: &[Manifest]) -> io::Result<()> {
    let mut sized = manifests.iter().scan(0, |before, it| {
        Some((it, it.chain_bytes.saturating_sub(std::mem::replace(before, it.chain_bytes))))
    });
    if is_json(output) {
        return sized.try_for_each(|(it, bytes)| output.json(&manifest_json(it, bytes).into()));
    }
    let cells = sized.map(|(it, bytes)| {
        [
            text(it.time.to_string()),
            text(&it.chain),
            text(kind(it)),
            text(log_time(it.time)),
            text(cut_kind(it)),
            Cell::Bytes(bytes),
            text(names(it).join(",")),
        ]
    });
    rows(output, ["TIME", "CHAIN", "KIND", "AS OF", "CUT", "SIZE", "KEYSPACES"], cells)
}

/// Prints `verify`. `sealed` chains were not decrypted.
pub fn verified(
    output: &mut Output,
    result: &Verification,
    problems: &[String],
    sealed: u64,
) -> io::Result<()> {
    let backups = |chain: &Chain| chain.last.as_ref().map_or(0, |last| last.sequence);
    let reports = || result.chains.iter();
    if is_json(output) {
        let object = Object::new()
            .with("ok", problems.is_empty())
            .with("chains", result.chains.len())
            .with("backups", reports().map(|it| backups(&it.chain)).sum::<u64>())
            .with("objects", reports().map(|it| it.objects).sum::<u64>())
            .with("bytes", reports().map(|it| it.bytes).sum::<u64>())
            .with("leftovers", reports().map(|it| it.leftovers.len()).sum::<usize>())
            .with("problems", problems)
            .with("not_decrypted", sealed);
        return output.json(&object.into());
    }
    let cells = reports().map(|it| {
        [
            text(&it.chain.name),
            text(it.chain.state.name()),
            Cell::Count(backups(&it.chain)),
            Cell::Count(it.objects),
            Cell::Bytes(it.bytes),
            Cell::Count(it.leftovers.len() as u64),
        ]
    });
    rows(output, ["CHAIN", "STATE", "BACKUPS", "OBJECTS", "SIZE", "LEFTOVERS"], cells)
}

/// Prints `prune`. The raw format has only the removed chains.
pub fn pruned(output: &mut Output, chains: &[Pruned], dry_run: bool) -> io::Result<()> {
    let named =
        |removed| chains.iter().filter(move |it| it.removed == removed).map(|it| &*it.chain.name);
    match output.format_or(Format::Table) {
        Format::Raw => named(true).try_for_each(|name| output.line(escape(name.as_bytes()))),
        Format::Json => {
            let object = Object::new()
                .with("removed", Value::from_iter(named(true)))
                .with("kept", Value::from_iter(named(false)))
                .with("bytes", chains.iter().map(|it| it.bytes).sum::<u64>());
            let last_copies = chains.iter().flat_map(|it| {
                let copy = |name: &String| {
                    Object::new().with("keyspace", &**name).with("chain", &*it.chain.name)
                };
                it.last_copy_of.iter().map(copy)
            });
            let object = object.with("dry_run", dry_run);
            output.json(&object.with("last_copies", Value::from_iter(last_copies)).into())
        }
        Format::Table | Format::Tsv => {
            let actions = if dry_run { ["keep", "remove"] } else { ["kept", "removed"] };
            let cells = chains.iter().map(|it| {
                let action = text(actions[usize::from(it.removed)]);
                let reason = match it.last_copy_of.is_empty() {
                    true => it.reason.to_owned(),
                    false => format!("last copy of {}: {}", it.last_copy_of.join(", "), it.reason),
                };
                [text(&it.chain.name), action, Cell::Bytes(it.bytes), text(&reason)]
            });
            rows(output, ["CHAIN", "ACTION", "FREED", "REASON"], cells)
        }
    }
}

/// Describes the keys that a restore left out because of their leases.
pub fn leased_keys(restored: &Restored) -> impl Iterator<Item = String> {
    restored.keyspaces.iter().filter(|it| it.leased > 0).map(|it| {
        let mut line = format!("{} with a lease in {}", plural(it.leased, "key"), it.name);
        if !it.leased_examples.is_empty() {
            let keys = Vec::from_iter(it.leased_examples.iter().map(|key| escape(key)));
            let more = if it.leased > keys.len() as u64 { ", ..." } else { "" };
            line += &format!(" ({}{more})", keys.join(", "));
        }
        line
    })
}

/// Describes what a restore did with users and roles.
pub fn users(import: &ImportAuthResponse) -> Vec<String> {
    let ImportAuthResponse { added, kept, surplus, unchanged, .. } = import;
    let mut lines = vec![format!("users and roles: {} new, {unchanged} unchanged", added.len())];
    lines.extend(kept.iter().map(|it| format!("kept {it}, which differs from the backup's")));
    lines.extend(surplus.iter().map(|it| format!("kept {it}, which the backup lacks")));
    if import.mode() != AuthMode::Enabled {
        lines.push("auth is disabled in this cluster; enforce it with `kvctl auth enable`".into());
    }
    lines
}

fn users_json(import: &ImportAuthResponse) -> Object {
    Object::new()
        .with("added", &*import.added)
        .with("kept", &*import.kept)
        .with("surplus", &*import.surplus)
        .with("unchanged", import.unchanged)
        .with("enabled", import.mode() == AuthMode::Enabled)
}

/// Prints `restore`.
pub fn restored(
    output: &mut Output,
    result: &Restored,
    omitted: &[String],
    dry_run: bool,
) -> io::Result<()> {
    let keyspaces = result.keyspaces.iter();
    match output.format_or(Format::Table) {
        Format::Raw => output.line(result.time.to_string()),
        Format::Json => {
            let keyspaces = keyspaces.map(|it| {
                Object::new()
                    .with("name", &*it.name)
                    .with("source", &*it.source)
                    .with_time(it.time)
                    .with("keys", it.keys)
                    .with("changes", it.changes)
                    .with("leased", it.leased)
                    .with("expired", it.expired)
            });
            let object = Object::new()
                .with("chain", &*result.chain)
                .with_time(result.time)
                .with("as_of", log_time(result.time))
                .with_log_time(result.time)
                .with("strict", result.strict)
                .with("dry_run", dry_run)
                .with("took_ms", millis_up(result.took))
                .with("keyspaces", Value::from_iter(keyspaces))
                .with("omitted", omitted)
                .with("adapted", &*result.adapted)
                .with_some("users", result.users.as_ref().map(users_json));
            output.json(&object.into())
        }
        Format::Table | Format::Tsv => {
            let cells = keyspaces.map(|it| {
                let [keys, changes, leased, expired] =
                    [it.keys, it.changes, it.leased, it.expired].map(Cell::Count);
                let time = text(log_time(it.time));
                [text(&it.name), text(&it.source), time, keys, changes, leased, expired]
            });
            let headings =
                ["KEYSPACE", "SOURCE", "AS OF", "BASE KEYS", "CHANGES", "LEASED", "EXPIRED"];
            rows(output, headings, cells)
        }
    }
}

/// Prints the keyspaces of `release` or `restore --abandon`.
pub fn keyspaces(output: &mut Output, names: &[String], json: Object) -> io::Result<()> {
    match is_json(output) {
        true => output.json(&json.into()),
        false => rows(output, ["KEYSPACE"], names.iter().map(|name| [text(name)])),
    }
}

/// Prints the result of `backup holds`.
pub fn holds(output: &mut Output, holds: &[HoldStatus]) -> io::Result<()> {
    if is_json(output) {
        return holds.iter().try_for_each(|it| {
            let object = Object::new()
                .with("name", &*it.hold.name)
                .with("keyspace", &*it.keyspace)
                .with("time", it.hold.time.to_string())
                .with("expires_at_ms", it.hold.expires_at_ms)
                .with("bytes", it.bytes)
                .with("oldest", it.is_oldest)
                .with("overrun", it.hold.overrun);
            output.json(&object.into())
        });
    }
    let cells = holds.iter().map(|it| {
        let state = match (it.hold.overrun, it.is_oldest) {
            (true, _) => "overrun",
            (_, true) => "oldest",
            _ => "later",
        };
        [
            text(&it.hold.name),
            text(&it.keyspace),
            text(log_time(it.hold.time)),
            text(describe::time(it.hold.expires_at_ms)),
            it.bytes.map_or_else(|| text("-"), Cell::Bytes),
            text(state),
        ]
    });
    rows(output, ["HOLD", "KEYSPACE", "SINCE", "EXPIRES", "HISTORY", "STATE"], cells)
}

/// Prints the result of `etcd import`.
pub fn imported(
    output: &mut Output,
    options: &ImportOptions,
    contents: &Contents,
) -> io::Result<()> {
    let Contents { revision, changes, leases, .. } = *contents;
    match output.format_or(Format::Table) {
        Format::Raw => output.line(revision.to_string()),
        Format::Json => {
            let object = Object::new()
                .with("keyspace", &*options.keyspace)
                .with("revision", revision)
                .with("changes", changes)
                .with("leases", leases)
                .with("dry_run", options.dry_run)
                .with("omitted_users", &*contents.users)
                .with("omitted_roles", &*contents.roles)
                .with("omitted_keys", &*contents.oversized);
            output.json(&object.into())
        }
        Format::Table | Format::Tsv => {
            let [changes, leases] = [changes, leases].map(Cell::Count);
            let row = [text(&options.keyspace), text(revision.to_string()), changes, leases];
            rows(output, ["KEYSPACE", "REVISION", "CHANGES", "LEASES"], [row])
        }
    }
}
