//! Output of `keyspaces` and `keyspace show`.

use std::io;

use serde_json::{Value, json};

use super::Output;
use super::describe::{self, bytes, split_for};
use super::json::{Object, millis_up};
use super::table::{Align, Column, Severity, Table};
use crate::output::encoding::escape;
use crate::output::format::Format;
use crate::output::wire::{
    AckLevel, KeyspaceMode, KeyspaceStatus, LabelMatch, MapKeyspace, MapReplica, MapShard,
    Partitioner, Placement, ReaderPlacement, std_duration,
};

const KEYSPACES: [Column; 10] = [
    Column("KEYSPACE", Align::Left),
    Column("PARTITIONER", Align::Left),
    Column("SHARDS", Align::Right),
    Column("REPLICAS", Align::Right),
    Column("SIZE", Align::Right),
    Column("QUOTA", Align::Right),
    Column("STATE", Align::Left),
    Column("TYPE", Align::Left),
    Column("HOLDS", Align::Right),
    Column("BACKUP", Align::Left),
];

const SPACE: [Column; 4] = [
    Column("KEYSPACE", Align::Left),
    Column("SIZE", Align::Right),
    Column("HISTORY", Align::Right),
    Column("GARBAGE", Align::Right),
];

const SHARDS: [Column; 5] = [
    Column("SHARD", Align::Left),
    Column("KEYS", Align::Left),
    Column("HASHES", Align::Left),
    Column("VOTERS", Align::Left),
    Column("READERS", Align::Left),
];

impl Output {
    /// Prints `keyspaces`. `replicas` is the cluster's replication factor.
    pub fn keyspaces(&mut self, all: &[KeyspaceStatus], replicas: u32) -> io::Result<()> {
        let mut views = all.iter().map(|status| View::new(status, replicas));
        match self.format_or(Format::Table) {
            Format::Json => views.try_for_each(|view| self.json(&view.json())),
            Format::Raw | Format::Tsv => {
                views.try_for_each(|view| self.line(view.cells(|size| size.to_string()).join("\t")))
            }
            Format::Table => {
                let mut table = Table::new(&KEYSPACES);
                views.for_each(|view| table.row(view.state().1, view.cells(bytes)));
                self.table(&table)
            }
        }
    }

    /// Prints `keyspaces --space`. As JSON, it is the same as [`Output::keyspaces`].
    pub fn keyspace_space(&mut self, all: &[KeyspaceStatus], replicas: u32) -> io::Result<()> {
        let mut views = all.iter().map(|status| View::new(status, replicas));
        match self.format_or(Format::Table) {
            Format::Json => self.keyspaces(all, replicas),
            Format::Raw | Format::Tsv => {
                views.try_for_each(|view| self.line(view.space(|size| size.to_string()).join("\t")))
            }
            Format::Table => {
                let mut table = Table::new(&SPACE);
                views.for_each(|view| table.row(Severity::Plain, view.space(bytes)));
                self.table(&table)
            }
        }
    }

    /// Prints `keyspace show`.
    pub fn keyspace(&mut self, status: &KeyspaceStatus, replicas: u32) -> io::Result<()> {
        let view = View::new(status, replicas);
        match self.format_or(Format::Table) {
            Format::Json => self.json(&view.json()),
            Format::Raw | Format::Tsv => {
                let facts = view.facts(|size| size.to_string());
                facts.iter().try_for_each(|(name, value)| self.fields(&[name, value]))
            }
            Format::Table => {
                for (name, value) in view.facts(bytes) {
                    self.line(format!("{name:<19}{value}"))?;
                }
                let mut table = Table::new(&SHARDS);
                for shard in &status.shards {
                    table.row(Severity::Plain, shard_cells(shard, view.keyspace.partitioner()));
                }
                self.line("")?;
                self.table(&table)
            }
        }
    }
}

/// A keyspace with its defaults filled in.
struct View<'a> {
    status: &'a KeyspaceStatus,
    keyspace: MapKeyspace,
    placement: Placement,
}

impl<'a> View<'a> {
    fn new(status: &'a KeyspaceStatus, cluster_replicas: u32) -> Self {
        let keyspace = status.keyspace.clone().unwrap_or_default();
        let mut placement = keyspace.settings().placement.clone().unwrap_or_default();
        if placement.replicas == 0 {
            placement.replicas = cluster_replicas;
        }
        Self { status, keyspace, placement }
    }

    fn state(&self) -> (&'static str, Severity) {
        if self.keyspace.is_dropping() {
            ("dropping", Severity::Warning)
        } else if self.status.shards.iter().any(MapShard::is_creating) {
            ("creating", Severity::Warning)
        } else if self.keyspace.mode() != KeyspaceMode::Active {
            (self.keyspace.mode().name(), Severity::Warning)
        } else if self.keyspace.over_quota {
            ("over quota", Severity::Error)
        } else {
            ("active", Severity::Plain)
        }
    }

    fn quota(&self) -> Option<u64> {
        Some(self.keyspace.settings().max_bytes).filter(|quota| *quota > 0)
    }

    /// Returns the time of the last backup, in Unix milliseconds.
    fn backed_up_ms(&self) -> Option<u64> {
        Some(self.keyspace.backed_up >> 16).filter(|time| *time > 0)
    }

    fn kind(&self) -> &'static str {
        if self.keyspace.etcd { "etcd" } else { self.keyspace.crdt_type().name() }
    }

    fn ack(&self) -> &'static str {
        if self.keyspace.settings().ack() == AckLevel::All { "all" } else { "quorum" }
    }

    fn cells(&self, size: fn(u64) -> String) -> Vec<String> {
        vec![
            escape(self.keyspace.name.as_bytes()),
            self.keyspace.partitioner().name().to_owned(),
            self.status.shards.len().to_string(),
            self.placement.replicas.to_string(),
            self.status.bytes.map_or("unknown".to_owned(), size),
            self.quota().map_or("none".to_owned(), size),
            self.state().0.to_owned(),
            self.kind().to_owned(),
            self.keyspace.holds.len().to_string(),
            self.backed_up_ms().map_or("never".to_owned(), describe::time),
        ]
    }

    fn space(&self, size: fn(u64) -> String) -> Vec<String> {
        let KeyspaceStatus { bytes, history_bytes, garbage_bytes, .. } = *self.status;
        let sizes =
            [bytes, history_bytes, garbage_bytes].map(|it| it.map_or("unknown".into(), size));
        [escape(self.keyspace.name.as_bytes())].into_iter().chain(sizes).collect()
    }

    /// Returns the summary, followed by the settings in the syntax of their options.
    fn facts(&self, size: fn(u64) -> String) -> Vec<(String, String)> {
        let (keyspace, settings) = (&self.keyspace, self.keyspace.settings());
        let headings = KEYSPACES.iter().map(|column| column.0.to_lowercase());
        let mut facts: Vec<_> = headings.zip(self.cells(size)).collect();
        let mut add = |name: &str, value: &str| facts.push((name.into(), escape(value.as_bytes())));
        let time = |duration| humantime::format_duration(std_duration(&duration)).to_string();
        for hold in &keyspace.holds {
            let [since, expires] = [hold.time >> 16, hold.expires_at_ms].map(describe::time);
            add("hold", &format!("{}: changes since {since}, expires {expires}", hold.name));
        }
        if keyspace.records_on_demand() {
            add("history", "recorded for recent watches or snapshot reads");
        }
        add("mode", keyspace.mode().name());
        if keyspace.lanes > 0 {
            add("lanes", &keyspace.lanes.to_string());
        }
        if keyspace.is_crdt() {
            add("serve-unconfirmed", &keyspace.serves_unconfirmed().to_string());
        } else {
            let bound = settings.default_max_staleness.map(|bound| format!(":{}", time(bound)));
            add(
                "default-read",
                &[settings.default_read().row().name, &bound.unwrap_or_default()].concat(),
            );
            add("ack", self.ack());
            add("async-lag", &time(settings.async_lag.unwrap_or_default()));
            add("retention", &time(settings.retention.unwrap_or_default()));
            add("retention-bytes", &size(settings.history_bytes_max()));
        }
        if keyspace.etcd {
            add("delete-in-parts", &settings.delete_in_parts.to_string());
        }
        // The summary already has the replica count.
        placement_facts(&self.placement).skip(1).for_each(|(name, value)| add(name, &value));
        for partition in &keyspace.partitions {
            add("list", &format!("{}={}", partition.name, partition.values.join(",")));
            for (name, value) in partition.placement.iter().flat_map(placement_facts) {
                add(name, &format!("{}:{value}", partition.name));
            }
        }
        facts
    }

    fn json(&self) -> Value {
        let (keyspace, settings) = (&self.keyspace, self.keyspace.settings());
        let millis = |duration| millis_up(std_duration(&duration));
        let partitions = keyspace.partitions.iter().map(|partition| {
            let placement = placement_json(&partition.placement.clone().unwrap_or_default());
            json!({ "name": partition.name, "values": partition.values, "placement": placement })
        });
        let holds = keyspace.holds.iter().map(|hold| {
            let time = hold.time.to_string();
            json!({ "name": hold.name, "time": time, "expires_at_ms": hold.expires_at_ms })
        });
        json!({
            "name": keyspace.name,
            "id": keyspace.id,
            "partitioner": keyspace.partitioner().name(),
            "type": self.kind(),
            "serve_unconfirmed": keyspace.serves_unconfirmed(),
            "state": self.state().0,
            "mode": keyspace.mode().name(),
            "holds": Value::from_iter(holds),
            "backed_up_ms": self.backed_up_ms(),
            "bytes": self.status.bytes,
            "history_bytes": self.status.history_bytes,
            "garbage_bytes": self.status.garbage_bytes,
            "max_bytes": self.quota(),
            "over_quota": keyspace.over_quota,
            "lanes": (keyspace.lanes > 0).then_some(keyspace.lanes),
            "default_read": settings.default_read().row().name,
            "default_max_staleness_ms": settings.default_max_staleness.map(millis),
            "ack": self.ack(),
            "async_lag_ms": settings.async_lag.map_or(0, millis),
            "retention_ms": settings.retention.map_or(0, millis),
            "retention_bytes": settings.history_bytes_max(),
            "delete_in_parts": settings.delete_in_parts,
            "placement": placement_json(&self.placement),
            "partitions": Value::from_iter(partitions),
            "shards": Value::from_iter(self.status.shards.iter().map(shard_json)),
        })
    }
}

/// Returns the parts of a placement that are set.
fn placement_facts(placement: &Placement) -> impl Iterator<Item = (&'static str, String)> {
    let labels = |labels: &[LabelMatch]| {
        let items = labels.iter().map(|it| format!("{}={}", it.key, it.values.join(",")));
        items.collect::<Vec<_>>().join(",")
    };
    let replicas = (placement.replicas > 0).then(|| placement.replicas.to_string());
    let voters = [
        ("replicas", replicas.unwrap_or_default()),
        ("place", labels(&placement.required)),
        ("leaders", labels(&placement.leaders)),
        ("spread", placement.spread.clone()),
    ];
    let readers = placement.readers.iter().map(move |set| match set.labels[..] {
        [] => ("readers", set.count.to_string()),
        _ => ("readers", format!("{}:{}", labels(&set.labels), set.count)),
    });
    voters.into_iter().filter(|(_, value)| !value.is_empty()).chain(readers)
}

fn placement_json(placement: &Placement) -> Value {
    let labels = |labels: &[LabelMatch]| -> Value {
        labels.iter().map(|label| json!({ "key": label.key, "values": label.values })).collect()
    };
    let set = |set: &ReaderPlacement| json!({ "labels": labels(&set.labels), "count": set.count });
    json!({
        "replicas": (placement.replicas > 0).then_some(placement.replicas),
        "required": labels(&placement.required),
        "leaders": labels(&placement.leaders),
        "spread": Some(&placement.spread).filter(|label| !label.is_empty()),
        "readers": Value::from_iter(placement.readers.iter().map(set)),
    })
}

/// Returns the nodes of a shard's voters, and of its read replicas.
fn nodes(shard: &MapShard) -> [Vec<u64>; 2] {
    let having = |role: fn(&MapReplica) -> bool| {
        shard.replicas.iter().filter(|it| role(it)).map(|it| it.node_id).collect()
    };
    [having(MapReplica::is_voter), having(|it| it.reader && !it.is_lost())]
}

fn shard_cells(shard: &MapShard, partitioner: Partitioner) -> Vec<String> {
    let keys = match (&escape(&shard.start)[..], &escape(&shard.end)[..]) {
        ("", "") => "all".to_owned(),
        (prefix, _) if partitioner == Partitioner::List => format!("{prefix}*"),
        (start, end) => format!("{start}..{end}"),
    };
    let hashes = match (shard.first, shard.last) {
        (0, u64::MAX) => "all".to_owned(),
        (first, last) => format!("{first:016x}-{last:016x}"),
    };
    let [voters, readers] =
        nodes(shard).map(|ids| ids.iter().map(|id| format!("n{id}")).collect::<Vec<_>>().join(" "));
    vec![shard.id.to_string(), keys, hashes, voters, readers]
}

fn shard_json(shard: &MapShard) -> Value {
    let [voters, readers] = nodes(shard);
    Object::new()
        .with("shard", shard.id)
        .with_bytes("start", &shard.start)
        .with_bytes("end", &shard.end)
        .with("first", format!("{:016x}", shard.first))
        .with("last", format!("{:016x}", shard.last))
        .with("voters", voters)
        .with("readers", readers)
        .with_some("split_for", split_for(shard))
        .into()
}
