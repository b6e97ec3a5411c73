//! Output of the security commands.

use std::io;
use std::time::SystemTime;

use quorate_client::api::{
    AuthMode, AuthState, Grant, PrincipalLimits, StaticToken, WhoAmIResponse,
};
use quorate_client::escape;
use quorate_client::grant::{ROOT, root_grants};
use serde_json::Value;

use super::Output;
use super::json::Object;
use super::table::{Align, Column, Severity, Table};
use crate::output::format::Format;

impl Output {
    /// Prints a confirmation. JSON output also includes `fields`.
    pub fn done(&mut self, message: &str, fields: Object) -> io::Result<()> {
        match self.format_or(Format::Raw) {
            Format::Json => self.json(&fields.with("summary", message).into()),
            _ => self.line(message),
        }
    }

    /// Prints a token and nothing else.
    pub fn token(&mut self, token: &str) -> io::Result<()> {
        match self.format_or(Format::Raw) {
            Format::Json => self.json(&Object::new().with("token", token).into()),
            _ => self.line(token),
        }
    }

    /// Prints the principal, then one line per permission.
    pub fn who(&mut self, who: &WhoAmIResponse) -> io::Result<()> {
        let is_enabled = who.mode() == AuthMode::Enabled;
        if self.format_or(Format::Raw) == Format::Json {
            let object =
                Object::new().with("principal", &*who.principal).with("enabled", is_enabled);
            let json = Value::from(object.with("grants", grants_json(&who.grants)));
            return self.line(escape::controls(json.to_string()));
        }
        let name = if who.principal.is_empty() { "no user" } else { &who.principal };
        let open =
            if is_enabled { "" } else { " (auth is disabled: every caller has every right)" };
        self.line(format!("{}{open}", name.escape_debug()))?;
        who.grants.iter().try_for_each(|grant| self.line(format!("  {grant}")))
    }

    /// Prints `users`.
    pub fn users(&mut self, state: &AuthState) -> io::Result<()> {
        let rows = state.users.iter().map(|user| {
            let limits = user.limits.or(state.limits).unwrap_or_default();
            let token =
                |it: &StaticToken| Object::new().with("name", &*it.name).with("expires", end(it));
            let object = Object::new()
                .with("name", &*user.name)
                .with("roles", &user.roles[..])
                .with("has_password", user.password.is_some())
                .with(
                    "tokens",
                    user.tokens.iter().map(|it| token(it).into()).collect::<Vec<Value>>(),
                )
                .with("requests_per_second", limits.requests_per_second)
                .with("bytes_per_second", limits.bytes_per_second)
                .with("in_flight", limits.in_flight);
            let cells = vec![
                user.name.clone(),
                list(user.roles.iter().cloned()),
                if user.password.is_some() { "yes" } else { "no" }.to_owned(),
                list(user.tokens.iter().map(|it| format!("{} until {}", it.name, end(it)))),
                list(limit_words(limits)),
            ];
            (cells, object)
        });
        self.listing(&["USER", "ROLES", "PASSWORD", "TOKENS", "LIMITS"], rows)
    }

    /// Prints `roles`, the built-in one first.
    pub fn roles(&mut self, state: &AuthState) -> io::Result<()> {
        let root: Vec<Grant> = root_grants().collect();
        let made = state.roles.iter().map(|role| (role.name.as_str(), &role.grants));
        let rows = [(ROOT, &root)].into_iter().chain(made).map(|(name, grants)| {
            let rights =
                if name == ROOT { "all".into() } else { list(grants.iter().map(Grant::to_string)) };
            let object = Object::new().with("name", name).with("grants", grants_json(grants));
            (vec![name.to_owned(), rights], object)
        });
        self.listing(&["ROLE", "RIGHTS"], rows)
    }

    fn listing(
        &mut self,
        headings: &[&'static str],
        mut rows: impl Iterator<Item = (Vec<String>, Object)>,
    ) -> io::Result<()> {
        match self.format_or(Format::Table) {
            Format::Json => rows.try_for_each(|(_, object)| self.json(&object.into())),
            Format::Raw | Format::Tsv => {
                rows.try_for_each(|(cells, _)| self.line(cells.join("\t")))
            }
            Format::Table => {
                let columns: Vec<_> = headings.iter().map(|it| Column(it, Align::Left)).collect();
                let mut table = Table::new(&columns);
                rows.for_each(|(cells, _)| table.row(Severity::Plain, cells));
                self.table(&table)
            }
        }
    }
}

fn list(words: impl Iterator<Item = String>) -> String {
    words.reduce(|all, word| format!("{all}, {word}")).unwrap_or_else(|| "-".to_owned())
}

fn end(token: &StaticToken) -> String {
    let end = token.expires.and_then(|end| end.try_into().ok()).unwrap_or(SystemTime::UNIX_EPOCH);
    humantime::format_rfc3339_seconds(end).to_string()
}

fn limit_words(limits: PrincipalLimits) -> impl Iterator<Item = String> {
    let PrincipalLimits { requests_per_second, bytes_per_second, in_flight } = limits;
    let all =
        [(requests_per_second, "requests/s"), (bytes_per_second, "B/s"), (in_flight, "in flight")];
    all.into_iter().filter(|it| it.0 > 0).map(|(limit, unit)| format!("{limit} {unit}"))
}

fn grants_json(grants: &[Grant]) -> Vec<Value> {
    let object = |grant: &Grant| {
        let right = Object::new().with("right", grant.right().name());
        let right = right.with_some("keyspace", Some(&*grant.keyspace).filter(|it| !it.is_empty()));
        right.with_bytes("start", &grant.start).with_bytes("end", &grant.end).into()
    };
    grants.iter().map(object).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoami_escapes_control_characters() {
        let who = WhoAmIResponse { principal: "jwt:\x1b\n\u{9b}x".into(), ..Default::default() };
        for format in [Format::Raw, Format::Json] {
            let (mut output, captured) = Output::captured(Some(format));
            output.who(&who).unwrap();
            output.flush().unwrap();
            let text = captured.text();
            assert!(text.contains("jwt:") && !text.trim().contains(char::is_control), "{text:?}");
        }
    }
}
