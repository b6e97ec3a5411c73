//! A keyspace as a file describes it, with the options of `keyspace create`.

use clap::{Arg, Args as _, Command, FromArgMatches as _};
use quorate_client::AdminRequest;

use super::{CreateArgs, create_request, settings};
use crate::failure::{Failure, Result};
use crate::wire::{AlterKeyspaceRequest, CreateKeyspaceRequest, MapKeyspace};

/// The requests for a keyspace that is missing, and for one that exists.
pub struct Definition {
    create: CreateKeyspaceRequest,
    alter: AlterKeyspaceRequest,
}

impl Definition {
    /// Parses options, which are named without their dashes. The settings in `cleared` are reset.
    pub fn parse(
        name: String,
        options: Vec<(&str, String)>,
        cleared: &[&str],
    ) -> Result<Self, String> {
        let command = CreateArgs::augment_args(Command::new("").no_binary_name(true));
        let known = || command.get_arguments().filter(|it| it.get_id() != "dry_run");
        let mut words = Vec::new();
        for (key, value) in options {
            let Some(option) = known().find(|it| it.get_long() == Some(key)) else {
                let all: Vec<&str> = known().filter_map(Arg::get_long).collect();
                return Err(format!("unknown option {key:?}; expected one of {}", all.join(", ")));
            };
            match (option.get_action().takes_values(), value.as_str()) {
                (true, _) => words.push(format!("--{key}={value}")),
                (false, "true") => words.push(format!("--{key}")),
                (false, "false") => {}
                (false, _) => return Err(format!("{key} must be true or false")),
            }
        }
        words.extend(["--".to_owned(), name.clone()]);
        let matches = command.try_get_matches_from(words).map_err(|it| first_paragraph(&it))?;
        let args = || CreateArgs::from_arg_matches(&matches).map_err(|it| first_paragraph(&it));
        let create = create_request(args()?).map_err(|it| it.to_string())?;
        let reset = |key: &&str| {
            settings::setting(key).map_err(|_| format!("{key:?} cannot be reset with []"))
        };
        let cleared = cleared.iter().map(reset).collect::<Result<_, _>>()?;
        let changes = args()?.settings.changes(cleared).map_err(|it| it.to_string())?;
        Ok(Self { create, alter: AlterKeyspaceRequest { name, ..changes } })
    }

    pub fn name(&self) -> &str {
        &self.create.name
    }

    /// Returns the request that makes the keyspace match, or `None` if no setting is named.
    pub fn request(
        &self,
        existing: Option<&MapKeyspace>,
        dry_run: bool,
    ) -> Result<Option<AdminRequest>> {
        let Self { create, alter } = self;
        let Some(old) = existing.filter(|it| !it.is_dropping()) else {
            let request = CreateKeyspaceRequest { dry_run, ..create.clone() };
            return Ok(Some(AdminRequest::CreateKeyspace(request)));
        };
        let fixed = [
            ("etcd", create.etcd == old.etcd),
            ("type", create.crdt_type == old.crdt_type),
            ("partition", old.etcd || create.partitioner().name() == old.partitioner().name()),
            ("lanes", create.lanes == 0 || create.lanes == old.lanes),
        ];
        if let Some((option, _)) = fixed.iter().find(|(_, is_same)| !is_same) {
            let message = format!(
                "keyspace {0} exists and differs in `{option}`, which cannot be changed; the file \
                 must state it as `kvctl keyspace show {0}` does",
                old.name
            );
            return Err(Failure::refused("CHANGE_REFUSED", message));
        }
        let names_setting = !alter.fields.is_empty() || !alter.partitions.is_empty();
        let request = AlterKeyspaceRequest { dry_run, ..alter.clone() };
        Ok(names_setting.then_some(AdminRequest::AlterKeyspace(request)))
    }
}

/// Returns a usage error in one line, without the advice on the command line.
fn first_paragraph(error: &clap::Error) -> String {
    let text = error.to_string();
    let lines = text.trim_start_matches("error: ").lines().take_while(|line| !line.is_empty());
    lines.map(str::trim).collect::<Vec<_>>().join(" ")
}
