//! The state that every command runs with: the client, the output and the global options.

use std::cell::{Cell, OnceCell};
use std::future::Future;
use std::io::{self, IsTerminal as _};
use std::rc::Rc;
use std::time::Duration;

use quorate_client::crdt::CausalSession;
use quorate_client::{Client, ClientConfig, TlsFiles, WriteId};

use crate::cli::node::NodeRef;
use crate::cli::{Format, GlobalArgs};
use crate::encoding::escape;
use crate::failure::{Failure, Result};
use crate::interrupt::Interrupt;
use crate::login;
use crate::output::{self, Output, describe, json, note, waiting};
use crate::token_file::TokenFile;
use crate::view::node_names;
use crate::wire::{AckLevel, MapKeyspace, ReadLevel, Receipt};

/// Default timeout of a whole command.
pub const TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for querying which read levels a node supports.
const INFO_TIMEOUT: Duration = Duration::from_secs(1);

/// The default per-request timeout of a long-running command. It outlasts an election.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The properties of a command that affect its [`Context`].
#[derive(Clone, Copy)]
pub struct Properties<'a> {
    /// The subcommand's name, for error messages.
    pub name: &'a str,
    /// The acknowledgement level that `--ack` requests.
    pub ack: AckLevel,
    /// Whether `--write-id` can retry the command.
    pub is_single_write: bool,
    /// Whether the timeout applies to each request instead of the whole command.
    pub is_long_running: bool,
    /// Whether the command only prints, at length, so that it can end with its reader.
    pub is_stream: bool,
    /// Whether the files named by the TLS options must exist.
    pub loads_tls_files: bool,
}

/// The state of a running command.
pub struct Context {
    /// The client, which connects on first use.
    pub client: Client,
    /// Standard output.
    pub output: Output,
    /// State of Ctrl-C and of the writes in flight.
    pub interrupt: Interrupt,
    /// The value, batch or passwords that were read before the command started.
    pub input: Vec<u8>,
    /// The flags that all commands share.
    pub global: GlobalArgs,
    /// Timeout of the whole command, or `None` if the timeout applies to each request.
    pub total_timeout: Option<Duration>,
    /// Set to lift `total_timeout` while the command runs.
    pub times_each_request: Rc<Cell<bool>>,
    /// The acknowledgement level that `--ack` requests.
    pub ack: AckLevel,
    /// Whether the user has been told that another level was delivered.
    reported_ack: Cell<bool>,
    token_file: Option<TokenFile>,
    /// Set once a write was applied; holds its id if it is the only write of the command.
    applied: OnceCell<Option<WriteId>>,
}

impl Context {
    /// Returns the id of a node, from the cluster map if it is given by name.
    pub async fn node_id(&self, node: NodeRef) -> Result<u64> {
        let name = match node {
            NodeRef::Id(id) => return Ok(id),
            NodeRef::Name(name) => name,
        };
        // The first map may come from a lagging node. The second request asks for a newer one.
        self.wait_for("the cluster map", self.client.map()).await?;
        let map = self.client.map().await?;
        map.node_named(name).map(|node| node.id).ok_or_else(|| {
            Failure::usage(format!("the cluster has no node {name}; `kvctl nodes` lists them"))
        })
    }

    /// Returns whether to report on an endpoint that is not a node of the cluster. A default one is
    /// of no interest once the cluster is found.
    pub fn reports_other_endpoints(&self) -> bool {
        !self.global.guesses_endpoints() || self.client.known_map().is_none()
    }

    /// Creates the context of a command.
    pub fn new(
        global: &GlobalArgs,
        command: Properties<'_>,
        input: Vec<u8>,
        interrupt: Interrupt,
    ) -> Result<Context> {
        check(global, command)?;
        let long = command.is_long_running;
        let timeout = global.timeout.unwrap_or(if long { REQUEST_TIMEOUT } else { TIMEOUT });
        let config = match command.loads_tls_files {
            true => client_config(global)?,
            false => ClientConfig::new(&global.endpoints)?,
        };
        let config = config.timeout(timeout).ack(command.ack);
        let client = new_client(global, if long { config } else { config.unary() })?;
        let mut token_file = global.session_token_file.as_deref().map(TokenFile::new);
        if let Some(file) = &mut token_file {
            file.check()?;
            if let Some(token) = file.read()? {
                client.absorb_token(&token);
            }
        }
        Ok(Context {
            client,
            output: match command.is_stream {
                true => Output::stdout(global.output),
                false => Output::optional_stdout(global.output),
            },
            interrupt,
            input,
            global: global.clone(),
            total_timeout: (!long).then_some(timeout),
            times_each_request: Rc::default(),
            ack: command.ack,
            reported_ack: Cell::new(false),
            token_file,
            applied: OnceCell::new(),
        })
    }

    /// Prepares for a command that runs until it is stopped.
    pub fn run_indefinitely(&self) {
        self.times_each_request.set(true);
        tokio::spawn(login::reload(self.global.clone(), self.client.clone()));
    }

    /// Awaits `future`. If that is slow, shows on the terminal what the command is waiting for.
    pub async fn wait_for<T>(
        &self,
        what: impl std::fmt::Display,
        future: impl Future<Output = T>,
    ) -> T {
        let of = self.global.endpoints.join(", ");
        waiting::notify_if_slow(|| format!("{what} from {of}"), future).await
    }

    /// Looks up the command's keyspace in the map that was last fetched. If it is not there, a node
    /// decides whether it exists, so that a bulk command fails once instead of for every key.
    pub async fn keyspace(&self) -> Result<Option<MapKeyspace>> {
        let name = self.client.keyspace_name();
        let mut map = self.client.known_map().unwrap_or_default();
        if map.keyspace_named(name).is_none_or(MapKeyspace::is_dropping) {
            self.wait_for("the keyspace", self.client.open_session()).await?;
            map = self.client.map().await?;
        }
        Ok(map.keyspace_named(name).cloned())
    }

    /// Refuses `--keyspace` for a command that can delete data in every keyspace.
    pub fn forbid_keyspace(&self, remedy: &str) -> Result<()> {
        if self.global.keyspace.is_none() || self.global.keyspace_is_inherited {
            return Ok(());
        }
        Err(Failure::usage(format!("--keyspace does not limit this command; {remedy}")))
    }

    /// Returns the id of the write to retry, if `--write-id` names one.
    pub fn retry_write_id(&self) -> Option<WriteId> {
        self.global.write_id.clone()
    }

    /// Records that a write was applied, with its id if it is the only one. From then on no failure
    /// is reported as invalid usage.
    pub fn record_applied(&self, write: Option<WriteId>) {
        // With several writes, only the first is recorded.
        let _ = self.applied.set(write);
    }

    /// Adjusts a local failure, such as an output error, if a write has already been applied.
    pub fn after_writes(&self, failure: Failure) -> Failure {
        match self.applied.get() {
            Some(write) => failure.after_applied_write(write.clone()),
            None => failure,
        }
    }

    /// Adds the supported read levels to a failure caused by an unsupported one.
    pub async fn add_supported_levels(&self, mut failure: Failure) -> Failure {
        let reason = failure.request.as_ref().map(|request| request.reason);
        let level = self.global.level().unwrap_or(ReadLevel::Linearizable);
        let name = level.row().name;
        if !matches!(reason, Some("NOT_OFFERED" | "BAD_LEVEL")) || level == ReadLevel::Linearizable
        {
            return failure;
        }
        let infos = self.client.infos(INFO_TIMEOUT).await;
        let known = infos.iter().filter_map(|node| node.info.as_ref().ok());
        let Some(info) = known.into_iter().find(|info| !info.levels.contains(&(level as i32)))
        else {
            return failure;
        };
        let served: Vec<_> = info.levels.iter().map(|served| json::level(*served)).collect();
        failure.message = format!(
            "n{} does not support {name} reads, only {} ({})",
            info.node_id,
            served.join(", "),
            failure.message
        );
        failure
    }

    /// Prints all receipts with `--verbose`. Otherwise prints only those of possibly stale reads
    /// and uncommitted writes, and only on a terminal.
    pub fn report_receipts<'a>(&self, receipts: impl IntoIterator<Item = &'a Receipt>) {
        for receipt in receipts {
            self.report_delivered_ack(receipt.ack());
            let is_exact = describe::is_current(receipt) || receipt.level() == ReadLevel::Snapshot;
            let must = !is_exact && io::stderr().is_terminal();
            if !self.global.verbose && !must {
                continue;
            }
            note(match self.global.output {
                Some(Format::Json) => json::receipt(receipt).to_string(),
                _ if receipt.ack() == AckLevel::Quorum && self.ack == AckLevel::Unspecified => {
                    describe::receipt(receipt)
                }
                _ => describe::receipt_with_copies(receipt),
            });
        }
    }

    /// With `--verbose`, prints a causal context, if there is one.
    pub fn report_context(&self, context: &[u8]) {
        if self.global.verbose && !context.is_empty() {
            self.explain(format!("context {}", hex::encode(context)));
        }
    }

    /// With `--verbose`, says when a key expires, if it does.
    pub fn report_deadline(&self, key: &[u8], expires_at_ms: u64, lease: u64) {
        if self.global.verbose && lease != 0 {
            self.explain(format!("{} expires with lease {lease}", escape(key)));
        }
        if self.global.verbose && expires_at_ms != 0 {
            self.explain(format!("{} expires at {}", escape(key), describe::time(expires_at_ms)));
        }
    }

    /// Names a cut, and then its time. Scripts take the cut from the end of the first line.
    pub fn report_cut(&self, what: &str, cut: u64) {
        self.remark(format!("{what} {cut}"));
        self.explain(format!("that is {}", describe::log_time(cut)));
    }

    /// Says, once, that a write was acknowledged at a stronger level than `--ack` requested.
    pub fn report_delivered_ack(&self, delivered: AckLevel) {
        let message = match (self.ack, delivered) {
            (AckLevel::Leader | AckLevel::Quorum, AckLevel::All) => {
                "acknowledged by all replicas, as the keyspace requires"
            }
            // Older nodes report no level.
            (AckLevel::Leader, AckLevel::Quorum | AckLevel::Unspecified) => {
                "acknowledged by a quorum: --ack leader needs an unconditional put or del, a \
                 keyspace with --async-lag, and followers within that lag"
            }
            _ => return,
        };
        if !self.reported_ack.replace(true) {
            self.remark(message);
        }
    }

    /// Prints a message to standard error, as an object with `-o json`.
    pub fn remark(&self, message: impl AsRef<str>) {
        output::remark(self.global.output, message.as_ref());
    }

    /// Explains the result on standard error, except with `-o json`, where the result has the
    /// details.
    pub fn explain(&self, message: impl AsRef<str>) {
        if self.global.output != Some(Format::Json) {
            note(message);
        }
    }

    /// Reports nodes whose advertised addresses were unreachable, so that requests had to be
    /// forwarded. Called once, at the end of a command.
    pub fn report_fallback(&self) {
        let (nodes, addresses): (Vec<u64>, Vec<String>) =
            self.client.unreachable_nodes().into_iter().unzip();
        if !nodes.is_empty() {
            self.remark(format!(
                "{} cannot be reached from here at the address{} that the cluster advertises ({}); \
                 requests are forwarded by the given endpoints",
                node_names(&nodes),
                if nodes.len() == 1 { "" } else { "es" },
                addresses.join(", "),
            ));
        }
    }

    /// Returns the causal session of the token file, if there is one for this cluster.
    pub fn causal_session(&self) -> Option<&CausalSession> {
        self.token_file.as_ref().filter(|_| !self.has_foreign_token()).map(|file| &file.session)
    }

    fn has_foreign_token(&self) -> bool {
        let token = self.client.session_token();
        let map = self.client.known_map().filter(|_| !token.cluster_id.is_empty());
        map.is_some_and(|map| {
            token.cluster_id != map.cluster_id
                || token.history != map.history
                || map.rules_out(token.history_mark)
        })
    }

    /// Saves the session token for the next command.
    pub fn save_session_token(&self) -> Result<()> {
        let Some(file) = &self.token_file else { return Ok(()) };
        if self.has_foreign_token() {
            self.remark(format!(
                "the token file holds the token of another cluster, or of this one before a \
                 restore or rollback; it was not changed, so remove {} to start a new session",
                file.path.display()
            ));
            return Ok(());
        }
        let mut token = self.client.session_token();
        if token.parts.is_empty() {
            // The responses of CRDT keyspaces carry no token that would name the cluster.
            let map = self.client.known_map().filter(|_| !file.session.seen().is_empty());
            let Some(map) = map else { return Ok(()) };
            (token.cluster_id, token.history) = (map.cluster_id, map.history);
        }
        file.merge(&token)
    }
}

/// Builds the client configuration from the global options.
pub fn client_config(global: &GlobalArgs) -> Result<ClientConfig> {
    let mut config = ClientConfig::new(&global.endpoints)?
        .connect_timeout(global.connect_timeout)
        .keyspace(global.keyspace.as_deref().unwrap_or_default())
        .locality(global.locality().map_err(Failure::usage)?)
        .keyspace_level();
    if let Some(level) = global.level() {
        config = config.level(level);
    }
    let identity = global.cert.clone().zip(global.tls_key.clone());
    let files =
        TlsFiles { identity, authorities: global.cacert.clone(), revoked: global.crl.clone() };
    if files != TlsFiles::default() || global.server_name.is_some() {
        config = config.tls(files, global.server_name.as_deref())?;
    }
    config.lack().map_or(Ok(config), |reason| Err(Failure::usage(reason)))
}

/// Creates a client with the bearer token from the flags, the environment or a saved login.
pub fn new_client(global: &GlobalArgs, config: ClientConfig) -> Result<Client> {
    let client = Client::new(config);
    if let Some(token) = login::token(global)? {
        client.set_bearer_token(&token)?;
    }
    Ok(client)
}

/// Rejects flags that cannot be combined.
fn check(global: &GlobalArgs, command: Properties<'_>) -> Result<()> {
    if global.cert.is_some() != global.tls_key.is_some() {
        return Err(Failure::usage("--cert and --key must be used together"));
    }
    if global.consistency.is_some() && (global.has_option("snapshot") || global.has_option("at")) {
        return Err(Failure::usage("--consistency cannot be used with --snapshot or --at"));
    }
    let bounded = global.level() == Some(ReadLevel::Bounded);
    if bounded && global.max_staleness.is_none() {
        return Err(Failure::usage("--consistency bounded needs --max-staleness"));
    }
    if global.max_staleness.is_some() && !bounded {
        return Err(Failure::usage("--max-staleness needs --consistency bounded"));
    }
    if global.write_id.is_some() && !command.is_single_write {
        let name = command.name;
        return Err(Failure::usage(format!(
            "--write-id retries a single write; this {name} is not a single write"
        )));
    }
    Ok(())
}
