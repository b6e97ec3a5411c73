//! The JSON file of `kvctl auth export` and `kvctl auth import`.
//!
//! Unknown fields are errors, because ignoring a misspelt bound would widen a grant. A new field
//! therefore needs a new version.

#[cfg(test)]
mod tests;

use std::fmt::Write as _;
use std::time::SystemTime;

use bytes::Bytes;
use quorate_client::api::{self, AuthExport, Right};
use quorate_client::grant::root_grants;
use quorate_tls::text;
use serde::{Deserialize, Serialize};

use crate::records::encoding::{escape, escape_json_controls, from_base64, to_base64, unescape};

const FORMAT: &str = "quorate-auth";
const VERSION: u64 = 1;

/// Formats users and roles as the text of a file.
pub fn encode(content: &AuthExport) -> Result<String, String> {
    let file = File {
        format: FORMAT.to_owned(),
        version: VERSION,
        default_limits: content.limits.map(Limits::from),
        roles: content.roles.iter().map(Role::encode).collect::<Result<_, _>>()?,
        users: content.users.iter().map(User::encode).collect::<Result<_, _>>()?,
    };
    Ok(serde_json::to_string_pretty(&file).map_err(|error| error.to_string())? + "\n")
}

/// Parses a file in UTF-8 or UTF-16. The cluster validates names, ranges and hashes.
pub fn decode(bytes: &[u8]) -> Result<AuthExport, String> {
    let text = text::decode(bytes).map_err(|error| error.to_string())?;
    let text = text::trim(&text);
    let foreign = "it is not a complete file of `kvctl auth export`";
    let describe = |error: serde_json::Error| escape_json_controls(&error.to_string());
    let Header { format, version } =
        serde_json::from_str(text).map_err(|error| format!("{foreign}: {}", describe(error)))?;
    if format != FORMAT {
        return Err(format!("{foreign}: its format is not {FORMAT}"));
    }
    if version != VERSION {
        return Err(format!(
            "it has version {version}, and this kvctl reads version {VERSION}; use the kvctl that \
             wrote it"
        ));
    }
    let file: File = serde_json::from_str(text).map_err(describe)?;
    let role = |it: &Role| it.decode().map_err(|why| format!("role {:?}: {why}", it.name));
    let user = |it: &User| it.decode().map_err(|why| format!("user {:?}: {why}", it.name));
    Ok(AuthExport {
        roles: file.roles.iter().map(role).collect::<Result<_, _>>()?,
        users: file.users.iter().map(user).collect::<Result<_, _>>()?,
        limits: file.default_limits.map(Into::into),
    })
}

/// The fields that every version has.
#[derive(Deserialize)]
#[serde(expecting = "an object")]
struct Header {
    format: String,
    version: u64,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct File {
    format: String,
    version: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    default_limits: Option<Limits>,
    roles: Vec<Role>,
    users: Vec<User>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Role {
    name: String,
    grants: Vec<Grant>,
}

impl Role {
    fn encode(role: &api::Role) -> Result<Self, String> {
        let grants = role.grants.iter().map(Grant::encode).collect::<Result<_, _>>()?;
        Ok(Self { name: role.name.clone(), grants })
    }

    fn decode(&self) -> Result<api::Role, String> {
        let grants = self.grants.iter().map(Grant::decode).collect::<Result<_, _>>()?;
        Ok(api::Role { name: self.name.clone(), grants })
    }
}

/// The bounds are escaped as in a TSV dump.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Grant {
    right: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    keyspace: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    start: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    end: String,
}

impl Grant {
    fn encode(grant: &api::Grant) -> Result<Self, String> {
        let api::Grant { right, keyspace, start, end } = grant;
        let right = Right::try_from(*right)
            .map_err(|_| format!("a role has the unknown right {right}; use a newer kvctl"))?;
        let (start, end) = (escape(start), escape(end));
        Ok(Self { right: right.name(), keyspace: keyspace.clone(), start, end })
    }

    fn decode(&self) -> Result<api::Grant, String> {
        let known = root_grants().find(|it| it.right().name() == self.right);
        let unknown = || format!("unknown right {:?}; see `kvctl grant --help`", self.right);
        let key = |text: &str| unescape(text.as_bytes()).map_err(|why| format!("{text:?}: {why}"));
        Ok(api::Grant {
            right: known.ok_or_else(unknown)?.right,
            keyspace: self.keyspace.clone(),
            start: key(&self.start)?.into(),
            end: key(&self.end)?.into(),
        })
    }
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct User {
    name: String,
    roles: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    password: Option<Password>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    tokens: Vec<Token>,
    #[serde(skip_serializing_if = "Option::is_none")]
    limits: Option<Limits>,
}

impl User {
    fn encode(user: &api::User) -> Result<Self, String> {
        let api::User { name, roles, password, tokens, limits, tag: _ } = user;
        Ok(Self {
            name: name.clone(),
            roles: roles.clone(),
            password: password.as_ref().map(Password::encode),
            tokens: tokens.iter().map(Token::encode).collect::<Result<_, _>>()?,
            limits: limits.map(Limits::from),
        })
    }

    fn decode(&self) -> Result<api::User, String> {
        Ok(api::User {
            name: self.name.clone(),
            roles: self.roles.clone(),
            password: self.password.as_ref().map(Password::decode).transpose()?,
            tokens: self.tokens.iter().map(Token::decode).collect::<Result<_, _>>()?,
            limits: self.limits.map(Into::into),
            tag: Bytes::new(),
        })
    }
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Password {
    memory_kib: u32,
    passes: u32,
    salt: String,
    argon2id: String,
}

impl Password {
    fn encode(password: &api::PasswordHash) -> Self {
        let (salt, argon2id) = (to_base64(&password.salt), to_base64(&password.hash));
        Self { memory_kib: password.memory_kib, passes: password.passes, salt, argon2id }
    }

    fn decode(&self) -> Result<api::PasswordHash, String> {
        let (salt, hash) = (binary("salt", &self.salt)?, binary("argon2id", &self.argon2id)?);
        Ok(api::PasswordHash { memory_kib: self.memory_kib, passes: self.passes, salt, hash })
    }
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Token {
    name: String,
    expires: String,
    sha256: String,
}

impl Token {
    fn encode(token: &api::StaticToken) -> Result<Self, String> {
        let time = token.expires.and_then(|time| SystemTime::try_from(time).ok());
        let mut expires = String::new();
        time.filter(|time| *time >= SystemTime::UNIX_EPOCH)
            .and_then(|time| write!(expires, "{}", humantime::format_rfc3339(time)).ok())
            .ok_or_else(|| format!("token {:?} has no valid expiry; revoke it", token.name))?;
        Ok(Self { name: token.name.clone(), expires, sha256: to_base64(&token.digest) })
    }

    fn decode(&self) -> Result<api::StaticToken, String> {
        let time = quorate_util::units::parse_time(&self.expires)
            .map_err(|error| format!("expires must be a time, not {:?}: {error}", self.expires))?;
        let digest = binary("sha256", &self.sha256)?;
        Ok(api::StaticToken { name: self.name.clone(), expires: Some(time.into()), digest })
    }
}

fn binary(field: &str, text: &str) -> Result<Bytes, String> {
    from_base64(text).map(Bytes::from).map_err(|_| format!("{field} is not base64"))
}

#[derive(Clone, Copy, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
struct Limits {
    requests_per_second: u64,
    bytes_per_second: u64,
    in_flight: u64,
}

impl From<api::PrincipalLimits> for Limits {
    fn from(limits: api::PrincipalLimits) -> Self {
        let api::PrincipalLimits { requests_per_second, bytes_per_second, in_flight } = limits;
        Self { requests_per_second, bytes_per_second, in_flight }
    }
}

impl From<Limits> for api::PrincipalLimits {
    fn from(Limits { requests_per_second, bytes_per_second, in_flight }: Limits) -> Self {
        Self { requests_per_second, bytes_per_second, in_flight }
    }
}
