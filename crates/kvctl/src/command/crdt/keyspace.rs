//! Determines the type of a command's keyspace, and rejects the options that do not apply to it.

use std::time::{Duration, Instant};

use quorate_client::Error;
use quorate_client::crdt::{Crdt, Update};
use quorate_client::keyspace::DEFAULT_KEYSPACE;

use crate::cli::crdt::{ReplicaArgs, UpdateArgs};
use crate::context::{Context, TIMEOUT};
use crate::encoding::escape;
use crate::failure::{Failure, Result};
use crate::wire::CrdtType;

const MAP_POLL_INTERVAL: Duration = Duration::from_millis(100);

const CRDT_OPTIONS: [&str; 8] =
    ["add", "context", "copies", "exact", "field", "member", "node", "reads"];

/// The options that need a plain keyspace, each with the reason or the alternative.
const PLAIN_OPTIONS: [(&str, &str); 15] = [
    ("ack", "use --copies"),
    ("at", "it has no change history"),
    ("consistency", "use --reads, --exact or --session-token-file"),
    ("if-absent", "its updates have no conditions"),
    ("if-present", "its updates have no conditions"),
    ("if-revision", "its keys have no revisions"),
    ("journal", "its keys have no revisions"),
    ("keep-ttl", "its keys do not expire"),
    ("lease", "its keys do not expire"),
    ("lock", "it has no locks"),
    ("reverse", "its keys are listed in ascending order"),
    ("session-id", "its updates have no ids"),
    ("snapshot", "it has no change history"),
    ("ttl", "its keys do not expire"),
    ("write-id", "its updates have no ids"),
];

/// The CRDT keyspace of a command.
#[derive(Clone)]
pub struct CrdtKeyspace {
    pub handle: Crdt,
    pub kind: CrdtType,
    /// The id of `--node`.
    pub node: Option<u64>,
}

impl CrdtKeyspace {
    /// Returns the command's keyspace if it has a CRDT type.
    pub async fn find(context: &Context, replica: ReplicaArgs) -> Result<Option<Self>> {
        match CRDT_OPTIONS.into_iter().find(|option| context.global.has_option(option)) {
            Some(option) => Self::needed(context, replica, &format!("--{option}")).await.map(Some),
            None => {
                let kind = type_of(context, false).await?;
                kind.map(|kind| Self::new(context, kind, None)).transpose()
            }
        }
    }

    /// Returns the command's keyspace, which must have a CRDT type.
    pub async fn require(context: &Context, replica: ReplicaArgs) -> Result<Self> {
        Self::needed(context, replica, "this command").await
    }

    /// Fails if the command's keyspace has a CRDT type.
    pub async fn forbid(context: &Context) -> Result<()> {
        let Some(kind) = type_of(context, false).await? else { return Ok(()) };
        let writes = match kind {
            CrdtType::Set => "add and remove",
            CrdtType::GrowSet => "add",
            _ if kind.is_counter() => "incr",
            _ => "put and del",
        };
        Err(Failure::usage(format!(
            "this command needs a linearizable keyspace, but {} has the CRDT type {}; use {writes}",
            name(context),
            kind.name()
        )))
    }

    async fn needed(context: &Context, replica: ReplicaArgs, by: &str) -> Result<Self> {
        match type_of(context, true).await? {
            Some(kind) => match replica.node {
                Some(node) => Self::new(context, kind, Some(context.node_id(node).await?)),
                None => Self::new(context, kind, None),
            },
            None => Err(Failure::usage(format!(
                "{by} needs a CRDT keyspace, but {} is linearizable; select one with -k, or see \
                 `kvctl keyspace create --type`",
                name(context)
            ))),
        }
    }

    fn new(context: &Context, kind: CrdtType, node: Option<u64>) -> Result<Self> {
        let given = PLAIN_OPTIONS.iter().find(|(option, _)| context.global.has_option(option));
        if let Some((option, advice)) = given {
            let name = name(context);
            let message = format!("--{option} does not apply to the CRDT keyspace {name}");
            return Err(Failure::usage(format!("{message}; {advice}")));
        }
        // One key can take any number of requests.
        context.times_each_request.set(true);
        let mut handle = context.client.crdt(context.client.keyspace_name());
        if let Some(node) = node {
            handle = handle.pinned(node);
        }
        if let Some(session) = context.causal_session() {
            handle = handle.causal(session);
        }
        Ok(CrdtKeyspace { handle, kind, node })
    }

    /// Starts an update that waits for `--copies`.
    pub fn update(&self, key: &bytes::Bytes, args: UpdateArgs) -> Update {
        self.handle.update(key.clone()).copies(args.copies.unwrap_or(1.into()))
    }
}

fn name(context: &Context) -> String {
    escape(context.global.keyspace.as_deref().unwrap_or(DEFAULT_KEYSPACE).as_bytes())
}

/// Takes the type from the map, which every command fetches anyway. Only if the map lacks the
/// keyspace does this ask a node. Unless `is_needed`, the command itself reports a rejection.
async fn type_of(context: &Context, is_needed: bool) -> Result<Option<CrdtType>> {
    let (client, name) = (&context.client, context.client.keyspace_name());
    if name.is_empty() {
        return Ok(None);
    }
    let kind = context.wait_for("the cluster map", client.crdt_type(name)).await;
    let is_mapped = client.known_map().is_some_and(|map| map.keyspace_named(name).is_some());
    // The retry of a write must not end as "not applied".
    if is_mapped || context.retry_write_id().is_some() {
        return Ok(kind);
    }
    match context.wait_for("the keyspace", client.crdt(name).list().explain()).await {
        Ok(plan) => Ok(Some(plan.crdt_type()).filter(|kind| *kind != CrdtType::Unspecified)),
        Err(error) if is_needed || matches!(error, Error::NotApplied(_)) => Err(error.into()),
        Err(_) => {
            context.wait_for("the cluster map", await_map(context)).await?;
            Ok(client.crdt_type(name).await)
        }
    }
}

/// Waits until the client has a map. A starting node denies requests before it has loaded its own.
async fn await_map(context: &Context) -> Result<()> {
    let deadline = Instant::now() + context.global.timeout.unwrap_or(TIMEOUT);
    while context.client.known_map().is_none() {
        match context.client.map().await {
            Err(error @ Error::NotApplied(_)) if Instant::now() >= deadline => {
                return Err(error.into());
            }
            Err(Error::NotApplied(_)) => tokio::time::sleep(MAP_POLL_INTERVAL).await,
            Ok(_) | Err(_) => break,
        }
    }
    Ok(())
}
