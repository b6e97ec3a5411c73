//! The [`SettingValue`] trait, which parses and formats the type of a setting.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use quorate_raft::NodeId;
use quorate_util::units::{parse_duration, parse_size, parse_time};

use super::audit::{AuditFull, AuditKeys, AuditLevels};
use super::home::expand_home;
use super::log::{LogFilter, LogFormat};
use super::memory::MemoryPlan;
use super::value::{self, FilePath, HostPort, LogStore, Size};

/// A type that a setting can have. `parse` accepts the output of `format`.
pub trait SettingValue: Sized {
    /// The placeholder shown in `--help`.
    const VALUE_NAME: &'static str;
    /// The value implied by a flag without an argument, or `None` if an argument is required.
    const IMPLICIT: Option<&'static str> = None;
    /// Whether the flag may be repeated, which is the same as separating its values with commas.
    const REPEATS: bool = false;

    /// Parses a value.
    ///
    /// # Errors
    /// A message that says what was expected.
    fn parse(text: &str) -> Result<Self, String>;

    /// Formats the value in command-line syntax. An unset value is empty.
    fn format(&self) -> String;
}

/// Implements [`SettingValue`] from a placeholder, a parser and a formatter.
macro_rules! values {
    ($($type:ty, $name:literal, $parse:expr, $format:expr;)+) => {
        $(impl SettingValue for $type {
            const VALUE_NAME: &'static str = $name;

            fn parse(text: &str) -> Result<Self, String> {
                $parse(text)
            }

            fn format(&self) -> String {
                $format(self)
            }
        })+
    };
}

values! {
    u32, "N", parse_integer, u32::to_string;
    usize, "N", parse_integer, usize::to_string;
    NodeId, "ID", value::parse_node_id, |id: &NodeId| id.0.to_string();
    String, "NAME", parse_string, String::clone;
    PathBuf, "DIR",
        |text: &str| expand_home(text.into()),
        |path: &PathBuf| path.to_string_lossy().into_owned();
    FilePath, "FILE",
        |text: &str| expand_home(text.into()).map(FilePath),
        |path: &FilePath| path.0.to_string_lossy().into_owned();
    SocketAddr, "IP:PORT", value::parse_listen, SocketAddr::to_string;
    HostPort, "HOST:PORT", str::parse, HostPort::to_string;
    BTreeMap<NodeId, HostPort>, "1=HOST:PORT,…",
        value::parse_initial_cluster, value::format_initial_cluster;
    BTreeMap<String, String>, "LABEL=VALUE,…", value::parse_locality, value::format_locality;
    Vec<HostPort>, "HOST:PORT,…",
        |text: &str| text.split_terminator(',').map(|one| one.trim().parse()).collect(),
        |all: &[HostPort]| all.iter().map(HostPort::to_string).collect::<Vec<_>>().join(",");
    LogStore, "STORE", str::parse, LogStore::to_string;
    MemoryPlan, "SIZE",
        |text| parse_size(text).map(MemoryPlan::new),
        |plan: &MemoryPlan| value::format_bytes(plan.total);
    Size, "SIZE", str::parse, Size::to_string;
    Duration, "DURATION", parse_duration, |time: &Duration| value::format_duration(*time);
    LogFilter, "LEVEL", str::parse, LogFilter::to_string;
    LogFormat, "FORMAT", str::parse, LogFormat::to_string;
    SystemTime, "TIME",
        |text| parse_time(text).map_err(|error| error.to_string()),
        |time: &SystemTime| humantime::format_rfc3339_seconds(*time).to_string();
    AuditLevels, "VERB=LEVEL,…", str::parse, AuditLevels::to_string;
    AuditKeys, "FORM", str::parse, AuditKeys::to_string;
    AuditFull, "POLICY", str::parse, AuditFull::to_string;
}

impl SettingValue for bool {
    const VALUE_NAME: &'static str = "BOOL";
    const IMPLICIT: Option<&'static str> = Some("true");

    fn parse(text: &str) -> Result<Self, String> {
        match text {
            "true" | "1" => Ok(true),
            "false" | "0" => Ok(false),
            _ => Err("expected true or false".to_owned()),
        }
    }

    fn format(&self) -> String {
        self.to_string()
    }
}

impl<T: SettingValue> SettingValue for Option<T> {
    const VALUE_NAME: &'static str = T::VALUE_NAME;

    fn parse(text: &str) -> Result<Self, String> {
        T::parse(text).map(Some)
    }

    fn format(&self) -> String {
        self.as_ref().map_or_else(String::new, T::format)
    }
}

fn parse_integer<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| "expected a whole number".to_owned())
}

fn parse_string<T: From<String>>(text: &str) -> Result<T, String> {
    Ok(text.to_owned().into())
}
