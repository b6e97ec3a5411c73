//! Construction and formatting of permissions ([`Right`]) and grants.

use std::fmt;

use crate::keyspace;
use crate::limits::BEARER_TOKEN_BYTES_MAX;
use crate::span::KeyRange;
use crate::v1::{Failure, Grant, Reason, Right};

/// The name of the built-in role.
pub const ROOT: &str = "root";

/// The keyspace of a grant that applies in every keyspace.
pub const ALL_KEYSPACES: &str = "*";

/// The metadata key that carries `Bearer TOKEN`.
pub const AUTHORIZATION: &str = "authorization";

/// Maximum number of key bytes shown in a message.
const SHOWN_KEY_BYTES: usize = 48;

/// Checks the length of a bearer token.
///
/// # Errors
/// TOO_LARGE above [`BEARER_TOKEN_BYTES_MAX`].
pub fn check_token_length(token: &str) -> Result<(), Failure> {
    if token.len() <= BEARER_TOKEN_BYTES_MAX {
        return Ok(());
    }
    let message = format!(
        "the bearer token is {} bytes long; the limit is {BEARER_TOKEN_BYTES_MAX} bytes (16 KiB); \
         have the identity provider include fewer groups, roles or other claims",
        token.len()
    );
    let (field, limit) = (AUTHORIZATION.to_owned(), BEARER_TOKEN_BYTES_MAX as u64);
    Err(Failure { field, limit, ..Failure::of(Reason::TooLarge, message) })
}

/// Returns the grants of [`ROOT`], which has every permission.
pub fn root_grants() -> impl Iterator<Item = Grant> {
    (1..).map_while(|number| Right::try_from(number).ok()).map(Grant::of)
}

impl Right {
    /// Returns the display name, such as `read` for `RIGHT_READ`.
    #[must_use]
    pub fn name(self) -> String {
        self.as_str_name().trim_start_matches("RIGHT_").to_lowercase()
    }

    /// Returns whether this permission applies to a key range.
    #[must_use]
    pub fn is_key_scoped(self) -> bool {
        matches!(self, Self::Read | Self::Write | Self::Watch | Self::Admin)
    }

    /// Alias of [`Self::is_key_scoped`].
    #[deprecated(note = "renamed to `is_key_scoped`")]
    #[must_use]
    pub fn is_about_keys(self) -> bool {
        self.is_key_scoped()
    }
}

impl Grant {
    /// Grants `right` on the cluster, or on all keys of the default keyspace.
    #[must_use]
    pub fn of(right: Right) -> Self {
        Self { right: right.into(), ..Self::default() }
    }

    /// Returns the same grant in another keyspace, or in [`ALL_KEYSPACES`].
    #[must_use]
    pub fn in_keyspace(self, name: &str) -> Self {
        let name = if keyspace::is_default(name) { "" } else { name };
        Self { keyspace: name.to_owned(), ..self }
    }

    /// Grants `right` on one key.
    #[must_use]
    pub fn of_key(right: Right, key: &[u8]) -> Self {
        let KeyRange { start, end } = KeyRange::of_key(key);
        Self { right: right.into(), start, end, ..Default::default() }
    }

    /// Grants `right` on all keys that start with `prefix`.
    #[must_use]
    pub fn of_prefix(right: Right, prefix: &[u8]) -> Self {
        let KeyRange { start, end } = KeyRange::of_prefix(prefix);
        Self { right: right.into(), start, end, ..Default::default() }
    }
}

/// Formats a grant as, for example, `read on the prefix "a/"`.
impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (right, start, end) = (self.right(), ShownKey(&self.start), ShownKey(&self.end));
        f.write_str(&right.name())?;
        let keys = self.clone().in_keyspace("");
        match self {
            _ if !right.is_key_scoped() => return Ok(()),
            _ if keys == Self::of(right) => write!(f, " on all keys"),
            _ if keys == Self::of_key(right, &self.start) => write!(f, " on the key {start}"),
            _ if keys == Self::of_prefix(right, &self.start) => {
                write!(f, " on the prefix {start}")
            }
            _ if self.end.is_empty() => write!(f, " on the keys from {start}"),
            _ => write!(f, " on the keys from {start} to {end}"),
        }?;
        match self.keyspace.as_str() {
            "" => Ok(()),
            ALL_KEYSPACES => write!(f, " in all keyspaces"),
            name => write!(f, " in keyspace {}", ShownKey(name.as_bytes())),
        }
    }
}

/// Formats a key for a message: quoted, escaped and, if long, truncated.
pub struct ShownKey<'a>(pub &'a [u8]);

impl fmt::Display for ShownKey<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = &self.0[..self.0.len().min(SHOWN_KEY_BYTES)];
        let more = if shown.len() < self.0.len() { "…" } else { "" };
        write!(f, "\"{}{more}\"", shown.escape_ascii())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_prefix() {
        let end = |prefix| Grant::of_prefix(Right::Read, prefix).end;
        assert_eq!([end(b"ab"), end(b"a\xff\xff"), end(b"\xff\xff")], ["ac", "b", ""]);
    }
}
