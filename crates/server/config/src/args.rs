//! Command-line flags for the settings.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};

use super::Key;
use super::setting_value::SettingValue;

/// A node's settings as flags. Each can also be set in the environment (`QUORATE_PEER_LISTEN` for
/// `--peer-listen`) or in the `--config` file (`peer-listen`). Flags override the environment,
/// which overrides the file.
#[derive(Debug, Clone, Args)]
pub struct ConfigArgs {
    /// TOML configuration file; its keys are named like the flags [env: QUORATE_CONFIG]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    #[command(flatten)]
    flags: FlagValues,
}

impl ConfigArgs {
    /// Creates arguments that name only a configuration file.
    #[must_use]
    pub fn from_file(config: Option<PathBuf>) -> Self {
        Self { config, flags: FlagValues::default() }
    }

    /// Returns the settings that were passed as flags.
    #[must_use]
    pub fn into_layer(self) -> BTreeMap<Key, String> {
        self.flags.0
    }
}

/// The unparsed values of the flags that were passed.
#[derive(Debug, Clone, Default)]
struct FlagValues(BTreeMap<Key, String>);

impl Args for FlagValues {
    fn augment_args(command: Command) -> Command {
        command.args(Key::ALL.map(|key| key.flag().visible_aliases(key.alias())))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for FlagValues {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let flags = |key: Key| {
            let values = matches.get_many::<String>(key.name())?.map(String::as_str);
            Some((key, values.collect::<Vec<_>>().join(",")))
        };
        Ok(Self(Key::ALL.into_iter().filter_map(flags).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}

/// Builds the flag for a setting. Its help is the first paragraph of `doc`, followed by `default`
/// if the setting has a constant one.
pub(super) fn flag<T: SettingValue>(name: &'static str, doc: &[&str], default: &[T]) -> Arg {
    let paragraph = doc.iter().map(|line| line.trim()).take_while(|line| !line.is_empty());
    let default = default.iter().map(|value| format!("[default: {}]", value.format()));
    let help: Vec<_> = paragraph.map(str::to_owned).chain(default).collect();
    let flag = Arg::new(name).long(name).value_name(T::VALUE_NAME).help(help.join(" "));
    match T::IMPLICIT {
        Some(bare) => flag.num_args(0..=1).default_missing_value(bare).require_equals(true),
        None if T::REPEATS => flag.action(ArgAction::Append),
        None => flag,
    }
}
