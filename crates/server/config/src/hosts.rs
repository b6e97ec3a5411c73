//! The value of `--http-hosts`.

use super::setting_value::SettingValue;

/// DNS names, without ports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostNames(pub Vec<String>);

impl SettingValue for HostNames {
    const VALUE_NAME: &'static str = "NAME";
    const REPEATS: bool = true;

    fn parse(text: &str) -> Result<Self, String> {
        let names = Vec::from_iter(text.split_terminator(',').map(|it| it.trim().to_owned()));
        let is_legal = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        if names.iter().any(|it| it.is_empty() || !it.chars().all(is_legal)) {
            return Err(
                "expected names without a scheme, port or wildcard, as in db.example".into()
            );
        }
        Ok(Self(names))
    }

    fn format(&self) -> String {
        self.0.join(",")
    }
}
