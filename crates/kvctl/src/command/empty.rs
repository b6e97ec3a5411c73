//! Refuses the empty arguments and variables of a command that deletes in bulk.
//!
//! They usually come from an unset shell variable. Most stand for a default, such as the default
//! keyspace or the local cluster, in which the command would then delete.

use crate::cli::GlobalArgs;
use crate::failure::{Failure, Result};

/// The arguments whose empty value does not change what is deleted, or is confirmed separately.
const HARMLESS: [&str; 3] = ["locality", "server-name", "prefix"];

/// Where a command deletes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// In a location of backups.
    Backups,
    /// In the cluster of `--endpoints`.
    Cluster,
    /// In the keyspace of `--keyspace`.
    Keyspace,
}

pub fn check(global: &GlobalArgs, scope: Scope) -> Result<()> {
    let refuse = |what: String, remedy: &str| {
        Err(Failure::usage(format!("{what} is empty, so nothing was deleted; {remedy}")))
    };
    if let Some(name) = global.empty.iter().find(|it| !HARMLESS.contains(&it.as_str())) {
        return refuse(format!("the argument `{name}`"), "give it a value");
    }
    for (variable, option, used_from) in [
        ("KVCTL_ENDPOINTS", "endpoints", Scope::Cluster),
        ("KVCTL_KEYSPACE", "keyspace", Scope::Keyspace),
    ] {
        let is_empty = std::env::var_os(variable).is_some_and(|it| it.is_empty());
        if is_empty && scope >= used_from && !global.has_option(option) {
            return refuse(variable.to_owned(), &format!("unset it, or pass --{option}"));
        }
    }
    Ok(())
}
