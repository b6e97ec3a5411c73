//! The options that `keyspace create` and `keyspace alter` share. The cluster checks their limits.

use std::time::Duration;

use clap::{Args, ValueEnum};

use crate::cli::Consistency;
use crate::duration;
use crate::failure::{Failure, Result};
use crate::wire::{
    AckLevel, AlterKeyspaceRequest, KeyspaceSettings, LabelMatch, ListPartition, Placement,
    ReadLevel, ReaderPlacement,
};

/// A value for the named partition, or for the whole keyspace.
pub type Scoped<T> = (Option<String>, T);

/// The settings and partitions of a keyspace.
#[derive(Debug, Args)]
pub struct SettingsArgs {
    /// A partition of a list keyspace and its values, as in eu=de,fr; repeatable
    #[arg(long, value_name = "PARTITION=VALUE,...", value_parser = partition_values)]
    list: Vec<(String, Vec<String>)>,
    /// Voting replicas per shard: 1, 3, 5 or 7 (default: the cluster's)
    #[arg(long, value_name = "[PARTITION:]N", value_parser = replicas)]
    replicas: Vec<Scoped<u32>>,
    /// Keep voters only on nodes with these labels, as in region=eu or eu:zone=a,b; repeatable
    #[arg(long, value_name = "[PARTITION:]LABELS", value_parser = labels)]
    place: Vec<Scoped<Vec<LabelMatch>>>,
    /// Prefer leaders on nodes with these labels; repeatable
    #[arg(long, value_name = "[PARTITION:]LABELS", value_parser = labels)]
    leaders: Vec<Scoped<Vec<LabelMatch>>>,
    /// Spread voters over the values of this label (default: zone)
    #[arg(long, value_name = "[PARTITION:]LABEL", value_parser = spread)]
    spread: Vec<Scoped<String>>,
    /// Keep N non-voting read replicas of each shard, as in region=us:1; repeatable
    #[arg(long, value_name = "[PARTITION:][LABELS:]N", value_parser = readers)]
    readers: Vec<Scoped<ReaderPlacement>>,
    /// Quota, counting one replica; above it, the only writes accepted are deletes (0: none)
    #[arg(long, value_name = "SIZE", value_parser = quorate_util::units::parse_size)]
    max_bytes: Option<u64>,
    /// Level of reads that name none: linearizable, lease, session, bounded:DURATION or stale
    #[arg(long, value_name = "LEVEL", value_parser = read_level)]
    default_read: Option<(ReadLevel, Option<Duration>)>,
    /// Replicas that writes wait for: quorum (the default), or all for every write
    #[arg(long, value_name = "LEVEL", value_parser = ack_level)]
    ack: Option<AckLevel>,
    /// Allow writes with --ack leader, of which a failover can lose this much (0: never)
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    async_lag: Option<Duration>,
    /// Keep changes for this long, for watches and snapshot reads (default: on demand; 0: never)
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    retention: Option<Duration>,
    /// Limit on each shard's change history, which overrides --retention and holds (default: 64MiB,
    /// which holds may exceed)
    #[arg(long, value_name = "SIZE", value_parser = quorate_util::units::parse_size)]
    retention_bytes: Option<u64>,
    /// With authentication on, let a cut-off node serve this CRDT keyspace with the users and roles
    /// that it last knew
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    serve_unconfirmed: Option<bool>,
    /// In an etcd keyspace, run a DeleteRange that is too large for one revision in consecutive
    /// parts, which is not atomic
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    delete_in_parts: Option<bool>,
}

/// A setting, named like its option.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Setting {
    Replicas,
    Place,
    Leaders,
    Spread,
    Readers,
    MaxBytes,
    DefaultRead,
    Ack,
    AsyncLag,
    Retention,
    RetentionBytes,
    ServeUnconfirmed,
    DeleteInParts,
}

impl Setting {
    /// Returns the setting's path in `AlterKeyspaceRequest.fields`.
    fn path(self, partition: Option<&str>) -> String {
        let field = match self {
            Self::Replicas => "placement.replicas",
            Self::Place => "placement.required",
            Self::Leaders => "placement.leaders",
            Self::Spread => "placement.spread",
            Self::Readers => "placement.readers",
            Self::MaxBytes => "max_bytes",
            Self::DefaultRead => "default_read",
            Self::Ack => "ack",
            Self::AsyncLag => "async_lag",
            Self::Retention => "retention",
            Self::RetentionBytes => "retention_bytes",
            Self::ServeUnconfirmed => "serve_unconfirmed",
            Self::DeleteInParts => "delete_in_parts",
        };
        partition.map_or(field.to_owned(), |name| format!("partitions.{name}.{field}"))
    }
}

impl SettingsArgs {
    /// Returns a request, without a name, that applies these options and resets `cleared`.
    pub fn changes(self, cleared: Vec<Scoped<Setting>>) -> Result<AlterKeyspaceRequest> {
        let mut changes = Changes::default();
        for (name, values) in self.list {
            changes.partition(name).values.extend(values);
        }
        for (scope, count) in self.replicas {
            changes.placement(scope, Setting::Replicas).replicas = count;
        }
        for (scope, labels) in self.place {
            merge(&mut changes.placement(scope, Setting::Place).required, labels);
        }
        for (scope, labels) in self.leaders {
            merge(&mut changes.placement(scope, Setting::Leaders).leaders, labels);
        }
        for (scope, label) in self.spread {
            changes.placement(scope, Setting::Spread).spread = label;
        }
        for (scope, set) in self.readers {
            let readers = &mut changes.placement(scope, Setting::Readers).readers;
            readers.extend(Some(set).filter(|set| set.count > 0));
        }
        if let Some(quota) = self.max_bytes {
            changes.settings(Setting::MaxBytes).max_bytes = quota;
        }
        if let Some((level, bound)) = self.default_read {
            let settings = changes.settings(Setting::DefaultRead);
            settings.set_default_read(level);
            settings.default_max_staleness = bound.and_then(|bound| bound.try_into().ok());
        }
        if let Some(level) = self.ack {
            changes.settings(Setting::Ack).set_ack(level);
        }
        if let Some(lag) = self.async_lag {
            changes.settings(Setting::AsyncLag).async_lag = lag.try_into().ok();
        }
        if let Some(retention) = self.retention {
            changes.settings(Setting::Retention).retention = retention.try_into().ok();
        }
        if let Some(limit) = self.retention_bytes {
            changes.settings(Setting::RetentionBytes).retention_bytes = limit;
        }
        if let Some(serves) = self.serve_unconfirmed {
            changes.settings(Setting::ServeUnconfirmed).serve_unconfirmed = Some(serves);
        }
        if let Some(deletes) = self.delete_in_parts {
            changes.settings(Setting::DeleteInParts).delete_in_parts = deletes;
        }
        let is_set = |(scope, setting): &Scoped<Setting>| {
            changes.0.fields.contains(&setting.path(scope.as_deref()))
        };
        if cleared.iter().any(is_set) {
            return Err(Failure::usage("--clear names a setting that is also given a value"));
        }
        for (scope, setting) in cleared {
            // A field that is named but left empty is reset.
            changes.placement(scope, setting);
        }
        Ok(changes.0)
    }
}

/// Builds a request, and names each field that is accessed.
#[derive(Default)]
struct Changes(AlterKeyspaceRequest);

impl Changes {
    fn settings(&mut self, setting: Setting) -> &mut KeyspaceSettings {
        self.0.fields.push(setting.path(None));
        self.0.settings.get_or_insert_default()
    }

    fn placement(&mut self, partition: Option<String>, setting: Setting) -> &mut Placement {
        let Some(name) = partition else {
            return self.settings(setting).placement.get_or_insert_default();
        };
        self.0.fields.push(setting.path(Some(&name)));
        self.partition(name).placement.get_or_insert_default()
    }

    fn partition(&mut self, name: String) -> &mut ListPartition {
        let partitions = &mut self.0.partitions;
        let position = partitions.iter().position(|it| it.name == name).unwrap_or_else(|| {
            partitions.push(ListPartition { name, ..ListPartition::default() });
            partitions.len() - 1
        });
        &mut partitions[position]
    }
}

/// Adds constraints. A repeated label allows more values, since no node could match both.
fn merge(all: &mut Vec<LabelMatch>, added: Vec<LabelMatch>) {
    for label in added {
        match all.iter_mut().find(|known| known.key == label.key) {
            Some(known) => known.values.extend(label.values),
            None => all.push(label),
        }
    }
}

/// Splits off a leading `PARTITION:`.
fn scoped(text: &str) -> Scoped<&str> {
    match text.split_once(':').filter(|(partition, _)| !partition.contains('=')) {
        Some((partition, rest)) => (Some(partition.to_owned()), rest),
        None => (None, text),
    }
}

fn partition_values(text: &str) -> Result<(String, Vec<String>), &'static str> {
    let (name, values) =
        text.split_once('=').ok_or("expected a name and values, as in eu=de,fr")?;
    Ok((name.to_owned(), values.split(',').map(str::to_owned).collect()))
}

fn replicas(text: &str) -> Result<Scoped<u32>, &'static str> {
    let (scope, count) = scoped(text);
    Ok((scope, count.parse().ok().filter(|count| *count > 0).ok_or("expected 1, 3, 5 or 7")?))
}

/// Parses `region=eu,zone=a,b`, where an item without `=` is another value of the last label.
fn labels(text: &str) -> Result<Scoped<Vec<LabelMatch>>, &'static str> {
    let ((scope, items), mut all, mut key) = (scoped(text), Vec::new(), "");
    for item in items.split(',') {
        let value;
        (key, value) = item.split_once('=').unwrap_or((key, item));
        if key.is_empty() || value.is_empty() {
            return Err("expected LABEL=VALUE, as in region=eu or region=eu,zone=a,b");
        }
        merge(&mut all, vec![LabelMatch { key: key.to_owned(), values: vec![value.to_owned()] }]);
    }
    Ok((scope, all))
}

fn spread(text: &str) -> Result<Scoped<String>, &'static str> {
    match scoped(text) {
        (_, "") => Err("expected the name of a label, such as region"),
        (scope, label) => Ok((scope, label.to_owned())),
    }
}

fn readers(text: &str) -> Result<Scoped<ReaderPlacement>, &'static str> {
    let (scope, count) = scoped(text);
    let (labels, count) = match text.rsplit_once(':') {
        Some((constraint, count)) if constraint.contains('=') => (labels(constraint)?.1, count),
        _ => (Vec::new(), count),
    };
    let count = count.parse().map_err(|_| "expected labels and a count, as in region=us:1")?;
    Ok((scope, ReaderPlacement { labels, count }))
}

fn read_level(text: &str) -> Result<(ReadLevel, Option<Duration>), String> {
    if let Some(bound) = text.strip_prefix("bounded:") {
        return Ok((ReadLevel::Bounded, Some(duration::parse_positive(bound)?)));
    }
    let expected = "expected linearizable, lease, session, bounded:DURATION or stale";
    Ok((Consistency::from_str(text, false).map_err(|_| expected)?.level(), None))
}

fn ack_level(text: &str) -> Result<AckLevel, &'static str> {
    match text {
        "quorum" => Ok(AckLevel::Quorum),
        "all" => Ok(AckLevel::All),
        _ => Err("expected quorum or all; to let writes ask for leader, set --async-lag"),
    }
}

/// Parses an argument of `--clear`.
pub fn setting(text: &str) -> Result<Scoped<Setting>, &'static str> {
    let (scope, name) = scoped(text);
    match Setting::from_str(name, false) {
        Ok(it) if scope.is_none() || it.path(None).starts_with("placement") => Ok((scope, it)),
        _ => Err("expected replicas, place, leaders, spread or readers, or, for the whole \
                  keyspace, max-bytes, default-read, ack, async-lag, retention, retention-bytes, \
                  serve-unconfirmed or delete-in-parts"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn label(key: &str, values: &[&str]) -> LabelMatch {
        LabelMatch { key: key.into(), values: values.iter().map(|it| (*it).into()).collect() }
    }

    #[test]
    fn a_colon_names_a_partition_only_before_the_first_label() {
        let both = vec![label("zone", &["a", "b", "c"]), label("disk", &["ssd"])];
        assert_eq!(labels("eu:zone=a,b,disk=ssd,zone=c"), Ok((Some("eu".into()), both)));
        assert_eq!(labels("rack=a:1"), Ok((None, vec![label("rack", &["a:1"])])));
        for bad in ["", "eu", "eu:", "zone=", "=a", "zone=a,"] {
            assert!(labels(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn readers_need_only_a_count() {
        let us = || vec![label("region", &["us"])];
        for (text, scope, labels) in [
            ("2", None, vec![]),
            ("eu:2", Some("eu".to_owned()), vec![]),
            ("region=us:2", None, us()),
            ("eu:region=us:2", Some("eu".to_owned()), us()),
        ] {
            assert_eq!(readers(text), Ok((scope, ReaderPlacement { labels, count: 2 })));
        }
        for bad in ["region=us", "eu:region=us", "region=us:-1", "eu:us:1"] {
            assert!(readers(bad).is_err(), "{bad}");
        }
    }
}
