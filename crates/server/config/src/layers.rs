//! Merges the unparsed settings from flags, the environment and the configuration file.

use std::collections::BTreeMap;
use std::path::Path;

use toml::de::{DeTable, DeValue};

use super::source::Source;
use super::{ConfigError, Key};

/// The `QUORATE_*` environment variables.
#[derive(Debug, Clone, Default)]
pub struct Environment(BTreeMap<String, String>);

const PREFIX: &str = "QUORATE_";

/// Variables that control the test suites. Nodes inherit them and must not warn about them.
const TEST_VARIABLES: [&str; 10] = [
    "QUORATE_BIN_DIR",
    "QUORATE_COMPOSE_DIR",
    "QUORATE_KILLS",
    "QUORATE_RELEASES",
    "QUORATE_REQUIRE",
    "QUORATE_ROUNDS",
    "QUORATE_SEED",
    "QUORATE_TEST_NODES",
    "QUORATE_TEST_WAITS",
    "QUORATE_TEST_MERGE_DELAY_MS",
];

/// The variable that names the configuration file.
pub const CONFIG_VARIABLE: &str = "QUORATE_CONFIG";

impl Environment {
    /// Reads this process's environment. Invalid UTF-8 is replaced, so that such a variable causes
    /// an error where it is used instead of being ignored.
    #[must_use]
    pub fn from_process() -> Self {
        let variables = std::env::vars_os();
        Self::from_pairs(variables.map(|(name, value)| {
            (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned())
        }))
    }

    /// Creates an environment from name-value pairs.
    pub fn from_pairs(pairs: impl IntoIterator<Item = (String, String)>) -> Self {
        Self(pairs.into_iter().filter(|(name, _)| name.starts_with(PREFIX)).collect())
    }

    /// Returns a variable's value. An empty variable counts as unset, because Compose files produce
    /// those.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Returns a warning for each unknown `QUORATE_*` variable.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let known: Vec<String> = Key::ALL.into_iter().flat_map(Key::variables).collect();
        let is_known = |name: &str| {
            known.iter().any(|known| known == name)
                || [Some(CONFIG_VARIABLE), quorate_bugs::VARIABLE].contains(&Some(name))
                || TEST_VARIABLES.contains(&name)
        };
        let unknown = self.0.keys().filter(|name| !is_known(name));
        let candidates = known.iter().map(String::as_str).chain([CONFIG_VARIABLE]);
        unknown
            .map(|name| {
                let hint = nearest(name, candidates.clone())
                    .map_or_else(String::new, |near| format!("; did you mean {near}?"));
                format!("the environment variable {name} is unknown and ignored{hint}")
            })
            .collect()
    }
}

/// The explicitly set values, unparsed, each from its highest-priority source.
#[derive(Debug, Clone, Default)]
pub struct Layers {
    values: BTreeMap<Key, (String, Source)>,
}

impl Layers {
    /// Merges the layers. `file` is the path and contents of the configuration file.
    ///
    /// # Errors
    /// The file is not valid TOML, or has an unknown key or a value of an unsupported type; or one
    /// layer has a setting under both its name and its alias.
    pub fn new(
        flags: BTreeMap<Key, String>,
        environment: &Environment,
        file: Option<(&Path, &str)>,
    ) -> Result<Self, ConfigError> {
        let mut values = match file {
            Some((path, text)) => read_file(path, text)?,
            None => BTreeMap::new(),
        };
        for key in Key::ALL {
            let mut set = key.variables().filter_map(|name| Some((environment.get(&name)?, name)));
            let Some((value, name)) = set.next() else { continue };
            if let Some((_, alias)) = set.next() {
                let message = format!("{name} and its alias {alias} are both set; unset one");
                return Err(ConfigError::Invalid(message));
            }
            values.insert(key, (value.to_owned(), Source::Environment(name)));
        }
        values.extend(flags.into_iter().map(|(key, value)| (key, (value, Source::Flag))));
        Ok(Self { values })
    }

    /// Returns a setting's unparsed value and its source, or `None` if it is not set.
    #[must_use]
    pub fn get(&self, key: Key) -> Option<&(String, Source)> {
        self.values.get(&key)
    }

    /// Sets a value, in place of that of any other source.
    pub(super) fn set(&mut self, key: Key, value: &str, source: Source) {
        self.values.insert(key, (value.to_owned(), source));
    }
}

/// Decodes a configuration file, which may start with a byte order mark.
///
/// # Errors
/// The file is not UTF-8.
pub fn decode_utf8(bytes: Vec<u8>) -> Result<String, String> {
    let is_utf16 = bytes.starts_with(b"\xff\xfe") || bytes.starts_with(b"\xfe\xff");
    String::from_utf8(bytes).map_err(|error| match is_utf16 {
        true => "the file has a UTF-16 byte order mark, but must be UTF-8".to_owned(),
        false => format!("the file is not valid UTF-8: {error}"),
    })
}

fn read_file(path: &Path, text: &str) -> Result<BTreeMap<Key, (String, Source)>, ConfigError> {
    let line_at = |offset: usize| text[..offset.min(text.len())].matches('\n').count() + 1;
    let at = |line: usize| format!("{}:{line}", path.display());
    let table = DeTable::parse(text).map_err(|error| {
        let line = line_at(error.span().map_or(0, |span| span.start));
        let hint = text.lines().nth(line - 1).and_then(lookalike_hint).unwrap_or_default();
        ConfigError::File(format!("{}: {}{hint}", at(line), error.message()))
    })?;
    let mut values = BTreeMap::new();
    for (name, value) in table.get_ref() {
        let line = line_at(name.span().start);
        let name = name.get_ref();
        let Some(key) = Key::from_name(name) else {
            let aliases = Key::ALL.into_iter().filter_map(Key::alias);
            let hint = nearest(name, Key::ALL.into_iter().map(Key::name).chain(aliases))
                .map_or_else(String::new, |near| format!("; did you mean {near}?"));
            return Err(ConfigError::File(format!("{}: unknown key {name}{hint}", at(line))));
        };
        let value = scalar_text(value.get_ref()).ok_or_else(|| {
            let kind = value.get_ref().type_str();
            ConfigError::File(format!(
                "{}: {key} has the type {kind}; expected a string, a whole number, true or false, \
                 or a list of strings",
                at(line)
            ))
        })?;
        if let Some((_, other)) = values.insert(key, (value, Source::File(path.to_owned(), line))) {
            let message = format!("{}: {name} is also set under another name at {other}", at(line));
            return Err(ConfigError::File(message));
        }
    }
    Ok(values)
}

/// Names a character that looks like TOML syntax but is not, as in text pasted from a web page.
fn lookalike_hint(line: &str) -> Option<String> {
    line.chars().filter(|c| !c.is_ascii()).find_map(|c| {
        let kind = match c {
            '\u{2010}'..='\u{2015}' => "dash",
            '\u{2018}'..='\u{201f}' => "quote",
            _ if c.is_whitespace() || c == '\u{200b}' => "space",
            _ => return None,
        };
        Some(format!("; replace the {kind} U+{:04X} with an ASCII one", u32::from(c)))
    })
}

/// Converts a TOML value to command-line syntax. Lists become comma-separated.
fn scalar_text(value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.clone().into_owned()),
        DeValue::Integer(number) if number.radix() == 10 => Some(number.as_str().replace('_', "")),
        // Helm writes every number as a float. Beyond this size, one is not exact.
        DeValue::Float(number) => {
            let number: f64 = number.as_str().replace('_', "").parse().ok()?;
            (number.fract() == 0.0 && number.abs() < 9e15).then(|| number.to_string())
        }
        DeValue::Datetime(time) => Some(time.to_string()),
        DeValue::Boolean(flag) => Some(flag.to_string()),
        DeValue::Array(items) => {
            let texts: Option<Vec<_>> = items.iter().map(|item| item.get_ref().as_str()).collect();
            Some(texts?.join(","))
        }
        _ => None,
    }
}

/// Returns the candidate most similar to `name`, if any is close enough to suggest.
fn nearest<'a>(name: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    // The shared prefix would inflate every score.
    let plain = |name: &str| name.trim_start_matches(PREFIX).to_lowercase().replace('_', "-");
    let written = plain(name);
    let scored =
        candidates.map(|candidate| (strsim::jaro_winkler(&written, &plain(candidate)), candidate));
    let best = scored.max_by(|a, b| a.0.total_cmp(&b.0))?;
    (best.0 >= 0.8).then_some(best.1)
}
