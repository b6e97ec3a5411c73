//! Parses the merged [`Layers`] into a [`Config`].

use std::collections::BTreeMap;

use quorate_raft::NodeId;

use super::layers::Layers;
use super::setting_value::SettingValue;
use super::source::Source;
use super::value::{self, HostPort};

use super::{Config, ConfigError, Key};

/// The effective value of one setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EffectiveSetting {
    /// The setting.
    pub key: Key,
    /// The value in command-line syntax, or empty if unset.
    pub value: String,
    /// The source of the value.
    pub source: Source,
}

/// A parsed configuration that has not yet been [validated](Config::validate).
#[derive(Debug, Clone)]
pub struct Resolved {
    /// The settings of the node. The data directory is empty if none was given.
    pub config: Config,
    /// Every setting with its source, in the order of [`Key::ALL`].
    pub settings: Vec<EffectiveSetting>,
}

/// Parses every setting from its layer, or computes its default. `default_memory` is the result of
/// [`default_memory`](super::default_memory) on this machine.
///
/// # Errors
/// The first value that cannot be parsed.
pub fn resolve(layers: &Layers, default_memory: u64) -> Result<Resolved, ConfigError> {
    let (config, settings) = Config::read(&Resolver { layers, default_memory })?;
    Ok(Resolved { config, settings })
}

/// The inputs for resolving settings: the layers and the machine-dependent defaults.
pub(super) struct Resolver<'a> {
    /// The values that were set explicitly.
    pub layers: &'a Layers,
    /// The default of `--memory`, in bytes.
    pub default_memory: u64,
}

impl Resolver<'_> {
    /// Parses a setting or computes its default, and records the value and its source in
    /// `settings`.
    pub fn read<T: SettingValue>(
        &self,
        key: Key,
        settings: &mut Vec<EffectiveSetting>,
        default: impl FnOnce() -> (T, &'static str),
    ) -> Result<T, ConfigError> {
        let (value, source) = match self.explicit(key)? {
            Some(explicit) => explicit,
            None => {
                let (value, reason) = default();
                (value, Source::Default(reason))
            }
        };
        settings.push(EffectiveSetting { key, value: value.format(), source });
        Ok(value)
    }

    /// Returns whether the setting was set explicitly.
    pub fn is_set(&self, key: Key) -> bool {
        self.layers.get(key).is_some()
    }

    /// Returns whether `discover` has an entry.
    pub fn discovers(&self) -> bool {
        self.layers.get(Key::Discover).is_some_and(|(text, _)| !text.is_empty())
    }

    fn explicit<T: SettingValue>(&self, key: Key) -> Result<Option<(T, Source)>, ConfigError> {
        let Some((text, source)) = self.layers.get(key) else { return Ok(None) };
        let origin = source.clone();
        match T::parse(text) {
            Ok(value) => Ok(Some((value, origin))),
            Err(reason) if value::has_userinfo(text) => {
                Err(ConfigError::Redacted { key, origin, reason })
            }
            Err(reason) => Err(ConfigError::Value { key, value: text.clone(), origin, reason }),
        }
    }

    /// Returns a node's address in `initial-cluster`, if set. Parse errors are reported when
    /// `initial-cluster` itself is read.
    pub fn initial_address(&self, node: NodeId) -> Option<HostPort> {
        self.initial_cluster()?.remove(&node)
    }

    /// Like [`Self::initial_address`], but `None` for a single-node cluster.
    pub fn initial_address_with_peers(&self, node: NodeId) -> Option<HostPort> {
        let mut nodes = self.initial_cluster()?;
        if nodes.len() > 1 { nodes.remove(&node) } else { None }
    }

    fn initial_cluster(&self) -> Option<BTreeMap<NodeId, HostPort>> {
        Some(self.explicit(Key::InitialCluster).ok()??.0)
    }
}
