//! `auth export` and `auth import`.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::Path;

use quorate_cli_format::records::auth::{decode, encode};
use quorate_client::api::{
    AuthConflict, AuthMode, AuthReport, ImportAuthRequest, ImportAuthResponse,
};

use super::args::ImportArgs;
use crate::command::dump::file::DumpFile;
use crate::context::Context;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::json::Object;

/// More than the largest auth state needs, even in UTF-16.
const FILE_BYTES_MAX: u64 = 64 << 20;

pub async fn export(context: &mut Context, path: &Path) -> Result<Exit> {
    if path == Path::new("-") {
        return Err(Failure::usage(
            "an export has password hashes and is not printed; name a file",
        ));
    }
    let content = context.client.export_auth().await?;
    let (users, roles) = (content.users.len(), content.roles.len());
    // Typing `export` for `import` at a new cluster must not destroy the only copy.
    let has_entries =
        |bytes: Vec<u8>| decode(&bytes).is_ok_and(|it| it.users.len() + it.roles.len() > 0);
    if users + roles == 0 && path.is_file() && read(path).is_ok_and(has_entries) {
        return Err(Failure::usage(format!(
            "{} has users or roles, and the cluster has none; import the file, or remove it first",
            path.display()
        )));
    }
    let text = encode(&content).map_err(Failure::usage)?;
    let write = || {
        let mut file = DumpFile::replace(path)?;
        file.writer.write_all(text.as_bytes())?;
        file.commit()
    };
    write().map_err(|error| Failure::file(path, &error))?;
    let tokens: usize = content.users.iter().map(|user| user.tokens.len()).sum();
    let message =
        format!("wrote {}: users {users}, roles {roles}, API tokens {tokens}", path.display());
    let fields = Object::new().with("users", users).with("roles", roles).with("tokens", tokens);
    context.output.done(&message, fields)?;
    context.explain("left out: logins, signing keys, certificates, and whether auth is enabled");
    Ok(Exit::Done)
}

/// Reads a file, or standard input for `-`.
pub fn read(path: &Path) -> Result<Vec<u8>> {
    let (mut bytes, limit) = (Vec::new(), FILE_BYTES_MAX + 1);
    let length = match path == Path::new("-") {
        true => io::stdin().take(limit).read_to_end(&mut bytes),
        false => File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes)),
    };
    if length.map_err(|error| Failure::file(path, &error))? as u64 > FILE_BYTES_MAX {
        let (path, mib) = (path.display(), FILE_BYTES_MAX >> 20);
        return Err(Failure::usage(format!("{path}: an export has at most {mib} MiB")));
    }
    Ok(bytes)
}

pub async fn import(context: &mut Context, args: &ImportArgs) -> Result<AuthReport> {
    let mut content = decode(&context.input)
        .map_err(|why| Failure::usage(format!("{}: {why}", args.file.display())))?;
    if args.without_tokens {
        content.users.iter_mut().for_each(|user| user.tokens.clear());
    }
    let on_conflict = match (args.keep_existing, args.replace) {
        (true, _) => AuthConflict::Keep,
        (_, true) => AuthConflict::Replace,
        _ => AuthConflict::Unspecified,
    };
    let request = ImportAuthRequest {
        content: Some(content),
        on_conflict: on_conflict.into(),
        dry_run: args.dry_run,
        prune: args.prune,
        ..ImportAuthRequest::default()
    };
    let response = context.client.import_auth(request).await?;
    print(context, &response, args.dry_run)?;
    if args.prune && !response.pruned {
        let message = "nothing was removed: the node is too old for --prune; upgrade it";
        return Err(Failure::new(Exit::Refused, message));
    }
    Ok(response.report.unwrap_or_default())
}

fn print(context: &mut Context, response: &ImportAuthResponse, dry_run: bool) -> Result<()> {
    let ImportAuthResponse { added, replaced, kept, unchanged, missing_keyspaces, .. } = response;
    let (report, is_enabled) = (response.report.as_ref(), response.mode() == AuthMode::Enabled);
    let mut message = if dry_run { "dry run: " } else { "" }.to_owned();
    let mut fields = Object::new();
    for (effect, entries) in [("added", added), ("replaced", replaced), ("kept", kept)] {
        for entry in entries {
            let would = if dry_run { "would be " } else { "" };
            context.explain(format!("{would}{effect}: {}", entry.escape_debug()));
        }
        message += &format!("{} {effect}, ", entries.len());
        fields = fields.with(effect, &entries[..]);
    }
    let surplus = &response.surplus;
    for entry in surplus.iter().map(|entry| entry.escape_debug()) {
        context.explain(match (response.pruned, dry_run) {
            (true, true) => format!("would be removed: {entry}"),
            (true, false) => format!("removed: {entry}"),
            (false, _) => format!("not in the file: {entry}; --prune removes it"),
        });
    }
    if response.pruned {
        message += &format!("{} removed, ", surplus.len());
    }
    let fields = fields
        .with("unchanged", *unchanged)
        .with("missing_keyspaces", &missing_keyspaces[..])
        .with("enabled", is_enabled)
        .with("dry_run", dry_run)
        .with("surplus", &surplus[..])
        .with("pruned", response.pruned)
        .with_some("revision", report.map(|it| it.revision))
        .with_some("silent_node_ids", report.map(|it| &it.silent_node_ids[..]));
    context.output.done(&format!("{message}{unchanged} unchanged"), fields)?;
    for name in missing_keyspaces {
        context.explain(format!(
            "keyspace {} does not exist; its grants apply once it is restored or created",
            name.escape_debug()
        ));
    }
    if !is_enabled {
        context.explain("auth is disabled in this cluster; enforce it with `kvctl auth enable`");
    }
    Ok(())
}
