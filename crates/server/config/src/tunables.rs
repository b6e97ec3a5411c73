//! The settings that the cluster map can override while a node runs.

use std::time::Duration;

use quorate_proto::v1::ClusterMap;

use super::layers::Layers;
use super::resolve::{EffectiveSetting, Resolver, resolve};
use super::source::Source;
use super::validate::where_set;
use super::value::Size;
use super::{Config, ConfigError, Key};

const KEYS: [Key; 7] = [
    Key::RepairAfter,
    Key::MoveRate,
    Key::MoveRateBusy,
    Key::MoveRateSpare,
    Key::ShardSplitBytes,
    Key::ShardSplitLoad,
    Key::ShardMergeBytes,
];

/// No tunable setting depends on the machine's memory.
const ANY_MEMORY: u64 = 1 << 30;

/// The limit on a name or value in a request, which errors repeat.
const TEXT_BYTES_MAX: usize = 128;

/// The effective values of the settings that the cluster map can override.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tunables {
    /// See [`Config::repair_after`].
    pub repair_after: Duration,
    /// See [`Config::move_rate`].
    pub move_rate: Size,
    /// See [`Config::move_rate_busy`].
    pub move_rate_busy: Size,
    /// See [`Config::move_rate_spare`].
    pub move_rate_spare: Size,
    /// See [`Config::shard_split_bytes`].
    pub shard_split_bytes: Size,
    /// See [`Config::shard_split_load`].
    pub shard_split_load: u32,
    /// See [`Config::shard_merge_bytes`].
    pub shard_merge_bytes: Size,
    /// The same values as text, with their sources.
    pub settings: Vec<EffectiveSetting>,
}

/// Those of these settings that the node has set explicitly.
#[derive(Debug, Clone)]
pub struct OwnTunables(Layers);

impl OwnTunables {
    pub(super) fn of(resolver: &Resolver<'_>) -> Self {
        let mut own = Layers::default();
        for key in KEYS {
            if let Some((value, source)) = resolver.layers.get(key) {
                own.set(key, value, source.clone());
            }
        }
        Self(own)
    }
}

/// Configurations with the same values are equal, wherever those came from.
impl PartialEq for OwnTunables {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for OwnTunables {}

impl Config {
    /// Returns the values that are in effect with this map. A stored value overrides the node's
    /// own, and the defaults that derive from it follow.
    #[must_use]
    pub fn tunables(&self, map: Option<&ClusterMap>) -> Tunables {
        let mut layers = self.own_tunables.0.clone();
        for (name, value) in map.into_iter().flat_map(ClusterMap::stored_settings) {
            if let Some(key) = key_named(name) {
                layers.set(key, value, Source::Cluster);
            }
        }
        // Only a later release could store a value that this one cannot parse.
        let read = self.read_tunables(&layers);
        let read = read.or_else(|_| self.read_tunables(&self.own_tunables.0));
        read.expect("the node's own settings were parsed at its start")
    }

    fn read_tunables(&self, layers: &Layers) -> Result<Tunables, ConfigError> {
        let (resolver, mut settings) =
            (Resolver { layers, default_memory: ANY_MEMORY }, Vec::new());
        let all = &mut settings;
        let repair_after = resolver.read(Key::RepairAfter, all, || (self.repair_after, ""))?;
        let move_rate = resolver.read(Key::MoveRate, all, || (self.move_rate, ""))?;
        let move_rate_busy = resolver.read(Key::MoveRateBusy, all, || busy_rate(move_rate))?;
        let spare = || spare_rate(&resolver, move_rate, move_rate_busy);
        let move_rate_spare = resolver.read(Key::MoveRateSpare, all, spare)?;
        let split = resolver.read(Key::ShardSplitBytes, all, || (self.shard_split_bytes, ""))?;
        let load = resolver.read(Key::ShardSplitLoad, all, || (self.shard_split_load, ""))?;
        let merge = resolver.read(Key::ShardMergeBytes, all, || merge_bytes(split))?;
        Ok(Tunables {
            repair_after,
            move_rate,
            move_rate_busy,
            move_rate_spare,
            shard_split_bytes: split,
            shard_split_load: load,
            shard_merge_bytes: merge,
            settings,
        })
    }
}

fn key_named(name: &str) -> Option<Key> {
    KEYS.into_iter().find(|key| key.name() == name)
}

/// Checks a request to store a value or, with `None`, to remove it. The value passes through the
/// parser and the validator of the node's setting, and is returned as `config show` prints it.
///
/// # Errors
/// The invalid field of the request, and a message.
pub fn parse_tunable(
    name: &str,
    value: Option<&str>,
) -> Result<Option<String>, (&'static str, String)> {
    let Some(key) = key_named(name) else {
        let name: String = name.chars().take(TEXT_BYTES_MAX).collect();
        let names = KEYS.map(Key::name).join(", ");
        return Err(("name", format!("the cluster cannot store {name:?}, only {names}")));
    };
    let Some(value) = value else { return Ok(None) };
    if value.len() > TEXT_BYTES_MAX {
        return Err(("value", format!("a value of {key} has at most {TEXT_BYTES_MAX} bytes")));
    }
    let invalid = |error: ConfigError| ("value", error.to_string().replace(&where_set(key), ""));
    let mut layers = Layers::default();
    layers.set(key, value, Source::Cluster);
    let resolved = resolve(&layers, ANY_MEMORY).map_err(invalid)?;
    if let Some(error) = resolved.config.errors().into_iter().next() {
        return Err(invalid(error));
    }
    // A forgotten unit would split every shard at once, and unsetting it would not undo that.
    if key == Key::ShardSplitBytes && (1..1 << 20).contains(&resolved.config.shard_split_bytes.0) {
        return Err(("value", format!("{key} is {value}, but must be 0 or at least 1MiB")));
    }
    Ok(resolved.settings.into_iter().find(|it| it.key == key).map(|it| it.value))
}

/// The default of `move-rate-busy`.
pub(super) fn busy_rate(full: Size) -> (Size, &'static str) {
    (Size((full.0 / 8).max(1 << 20)), "an eighth of move-rate, at least 1MiB")
}

/// The default of `move-rate-spare`.
pub(super) fn spare_rate(resolver: &Resolver<'_>, full: Size, busy: Size) -> (Size, &'static str) {
    match resolver.is_set(Key::MoveRateBusy) {
        true => (busy, "as move-rate-busy"),
        false => (Size(busy.0.max(full.0 / 8 * 5)), "five eighths of move-rate"),
    }
}

/// The default of `shard-merge-bytes`.
pub(super) fn merge_bytes(split: Size) -> (Size, &'static str) {
    let bytes = match split.0 / 4 {
        0 => 128 << 20,
        quarter => quarter.min(128 << 20),
    };
    (Size(bytes), "a quarter of shard-split-bytes, at most 128MiB")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Environment;

    fn resolved(flags: &[(Key, &str)]) -> crate::Resolved {
        let flags = flags.iter().map(|(key, value)| (*key, (*value).to_owned())).collect();
        resolve(&Layers::new(flags, &Environment::default(), None).unwrap(), ANY_MEMORY).unwrap()
    }

    fn effective(flags: &[(Key, &str)], stored: &[(&str, &str)]) -> Vec<String> {
        let mut map = ClusterMap::default();
        let stored = stored.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        map.policy.get_or_insert_default().settings = stored.collect();
        let settings = resolved(flags).config.tunables(Some(&map)).settings;
        settings.iter().map(|it| format!("{} {} {}", it.key, it.value, it.source)).collect()
    }

    #[test]
    fn without_stored_values_the_node_uses_its_own() {
        for flags in [&[][..], &[(Key::MoveRateBusy, "3MiB"), (Key::ShardSplitBytes, "8MiB")][..]] {
            let mut own = resolved(flags);
            own.settings.retain(|it| KEYS.contains(&it.key));
            assert_eq!(own.config.tunables(None).settings, own.settings);
        }
    }

    #[test]
    fn a_stored_value_wins_and_the_defaults_follow_it() {
        let flags = [(Key::RepairAfter, "1m"), (Key::MoveRate, "8MiB"), (Key::ShardSplitLoad, "7")];
        let stored = [("move-rate", "64MiB"), ("shard-split-bytes", "8MiB"), ("newer", "1")];
        let expected = [
            "repair-after 1m flag",
            "move-rate 64MiB cluster",
            "move-rate-busy 8MiB default: an eighth of move-rate, at least 1MiB",
            "move-rate-spare 40MiB default: five eighths of move-rate",
            "shard-split-bytes 8MiB cluster",
            "shard-split-load 7 flag",
            "shard-merge-bytes 2MiB default: a quarter of shard-split-bytes, at most 128MiB",
        ];
        assert_eq!(effective(&flags, &stored), expected);
    }

    #[test]
    fn a_stored_value_is_checked_like_a_flag() {
        assert_eq!(parse_tunable("repair-after", Some("90 min")), Ok(Some("90m".to_owned())));
        assert_eq!(parse_tunable("repair-after", None), Ok(None));
        let long = "1".repeat(TEXT_BYTES_MAX + 1);
        for (name, value, field, ending) in [
            ("move-rate", "1KiB", "value", "move-rate is 1KiB, but must be at least 1MiB"),
            ("shard-split-bytes", "512", "value", "is 512, but must be 0 or at least 1MiB"),
            ("shard-split-load", "-1", "value", "expected a whole number"),
            ("repair-after", "", "value", "1m30s or 7d"),
            ("repair-after", long.as_str(), "value", "at most 128 bytes"),
            ("heartbeat", "1s", "name", "shard-split-load, shard-merge-bytes"),
        ] {
            let error = parse_tunable(name, Some(value)).unwrap_err();
            assert!(error.0 == field && error.1.ends_with(ending), "{error:?}");
        }
    }
}
