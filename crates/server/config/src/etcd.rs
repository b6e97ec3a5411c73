//! The values of the settings for the etcd API.

use std::fmt;
use std::str::FromStr;

use quorate_proto::keyspace::{is_default, is_valid_name};

use super::setting_value::SettingValue;

/// An address, and the keyspace that is served there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EtcdEndpoint<A> {
    /// The address.
    pub address: A,
    /// The name of the keyspace.
    pub keyspace: String,
}

impl<A: SettingValue> SettingValue for Vec<EtcdEndpoint<A>> {
    const VALUE_NAME: &'static str = "ADDRESS=KEYSPACE";
    const REPEATS: bool = true;

    fn parse(text: &str) -> Result<Self, String> {
        let parse = |text: &str| {
            let wrong = |why: &str| {
                format!(
                    "in {text:?}, {why}; expected ADDRESS=KEYSPACE, as in 127.0.0.1:2379=k8s, with \
                     a keyspace from `kvctl keyspace create NAME --etcd`"
                )
            };
            let (address, keyspace) = text.rsplit_once('=').unwrap_or((text, ""));
            let address = A::parse(address.trim()).map_err(|_| wrong("the address is invalid"))?;
            let keyspace = keyspace.trim().to_owned();
            if !is_valid_name(&keyspace) {
                return Err(wrong("the keyspace is missing or invalid"));
            }
            if is_default(&keyspace) {
                return Err(wrong("the default keyspace cannot serve the etcd API"));
            }
            Ok(EtcdEndpoint { address, keyspace })
        };
        text.split_terminator(',').map(parse).collect()
    }

    fn format(&self) -> String {
        let each = self.iter().map(|it| format!("{}={}", it.address.format(), it.keyspace));
        each.collect::<Vec<_>>().join(",")
    }
}

/// The origins of web pages, in the form of a browser's `Origin` header.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Origins(Vec<String>);

impl Origins {
    /// Returns whether the value of an `Origin` header is listed.
    #[must_use]
    pub fn allow(&self, origin: &[u8]) -> bool {
        self.0.iter().any(|allowed| allowed.as_bytes().eq_ignore_ascii_case(origin))
    }
}

impl SettingValue for Origins {
    const VALUE_NAME: &'static str = "ORIGIN";
    const REPEATS: bool = true;

    fn parse(text: &str) -> Result<Self, String> {
        let parse = |text: &str| {
            let origin = text.trim().trim_end_matches('/');
            let host = origin.strip_prefix("https://").or_else(|| origin.strip_prefix("http://"));
            let is_legal = |c: char| c.is_ascii_alphanumeric() || "-._:[]".contains(c);
            match host {
                Some(host) if !host.is_empty() && host.chars().all(is_legal) => Ok(origin.into()),
                _ => Err("expected a scheme and a host without a path or wildcard, as in \
                          https://admin.example:8443"),
            }
        };
        Ok(Self(text.split_terminator(',').map(parse).collect::<Result<_, _>>()?))
    }

    fn format(&self) -> String {
        self.0.join(",")
    }
}

/// A version of etcd: major, minor and patch number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EtcdVersion(pub [u16; 3]);

impl FromStr for EtcdVersion {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let numbers: Option<Vec<u16>> = text.split('.').map(|it| it.parse().ok()).collect();
        match numbers.as_deref() {
            Some(&[3, minor, patch]) => Ok(Self([3, minor, patch])),
            _ => Err("expected a version of etcd 3, such as 3.6.0".to_owned()),
        }
    }
}

impl fmt::Display for EtcdVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.0;
        write!(f, "{major}.{minor}.{patch}")
    }
}

impl SettingValue for EtcdVersion {
    const VALUE_NAME: &'static str = "VERSION";

    fn parse(text: &str) -> Result<Self, String> {
        text.parse()
    }

    fn format(&self) -> String {
        self.to_string()
    }
}
