//! Arguments of the security commands.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_client::api::Right;
use quorate_client::grant::root_grants;

use crate::cli::node::{NodeRef, node};

const PASSWORDS: &str = "\
On a terminal, kvctl prompts for passwords. Otherwise it reads one per line from standard input.";

const RIGHTS: &str = "\
Key permissions, which need --prefix, --range, --exact or --all-keys:
  read      get and scan; conditions, previous values and increment results
  write     put and delete; increments also need read
  watch     watch changes; also needs read
  admin     grant and revoke key permissions
Cluster permissions:
  discover  read the cluster map and API schema; implied by every other permission
  monitor   read node status and replica moves
  cluster   change nodes, shards and leaders
  security  change users and roles
  backup    read all keys";

/// The security commands.
#[derive(Debug, Subcommand)]
pub enum AuthCommand {
    /// Issue or revoke node and client certificates; works offline
    Cert {
        /// Directory for the CA and the certificates it issues
        #[arg(long, global = true, value_name = "DIR", default_value = "certs")]
        dir: PathBuf,
        #[command(subcommand)]
        what: CertCommand,
    },
    /// Log in with a password; later commands to these endpoints run as this user
    #[command(after_help = PASSWORDS)]
    Login {
        /// User to log in as
        user: String,
    },
    /// Delete the saved login for these endpoints
    Logout,
    /// Print your user name and permissions
    Whoami,
    /// Change a password; asks for the current password, then the new one
    #[command(after_help = PASSWORDS)]
    Passwd {
        /// User name
        user: String,
    },
    /// List the users: roles, password, tokens, limits
    Users,
    /// Add or remove a user, or set their password, roles or limits
    #[command(subcommand)]
    User(UserCommand),
    /// List the roles and their permissions
    Roles,
    /// Add or remove a role
    #[command(subcommand)]
    Role(RoleCommand),
    /// Grant permissions to a role
    #[command(after_help = RIGHTS)]
    Grant(GrantArgs),
    /// Revoke permissions from a role
    #[command(after_help = RIGHTS)]
    Revoke(GrantArgs),
    /// Create or revoke a bearer token for an application
    #[command(subcommand)]
    Token(TokenCommand),
    /// Enable, disable or inspect authentication; export or import users and roles
    #[command(subcommand)]
    Auth(ModeCommand),
    /// Verify the audit log of a node
    #[command(subcommand)]
    Audit(AuditCommand),
}

/// Subcommands of `cert`. An existing certificate is replaced, but an existing CA never is.
#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Create a CA: ca.crt, ca.key and an empty revocation list, ca.crl
    Ca {
        /// Validity period
        #[arg(long, value_name = "DURATION", value_parser = lifetime, default_value = "10years")]
        valid: Duration,
    },
    /// Issue node-ID.crt and node-ID.key, for both peer and client connections
    Node {
        /// Node id, such as n2 or 2, or the name of a node with --discover
        #[arg(value_parser = node, required = true)]
        node: Option<NodeRef>,
        /// Issue shared.crt and shared.key instead, for all nodes with --shared-cert
        #[arg(long, conflicts_with = "node")]
        shared: bool,
        /// DNS names and IP addresses that clients connect to; loopback is always included
        #[arg(long, value_name = "HOST", value_delimiter = ',')]
        host: Vec<String>,
        /// Validity period
        #[arg(long, value_name = "DURATION", value_parser = lifetime, default_value = "1year")]
        valid: Duration,
    },
    /// Issue client-USER.crt and client-USER.key
    Client {
        /// User name, stored as the certificate's common name
        user: String,
        /// Validity period
        #[arg(long, value_name = "DURATION", value_parser = lifetime, default_value = "1year")]
        valid: Duration,
    },
    /// Add certificates to ca.crl, the revocation list that nodes read with --crl
    Revoke {
        /// Certificate files; replaced certificates are kept in DIR/issued/NAME/SERIAL.crt
        #[arg(value_name = "FILE", required = true)]
        files: Vec<PathBuf>,
    },
}

/// Subcommands of `user`.
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Add a user; a client certificate with this name authenticates as the user
    #[command(after_help = PASSWORDS)]
    Add {
        /// User name
        user: String,
        /// Roles to assign; the built-in role root has every permission
        #[arg(long, value_name = "ROLE", value_delimiter = ',')]
        role: Vec<String>,
        /// Ask for a password to set
        #[arg(long)]
        password: bool,
    },
    /// Remove a user and invalidate their logins and tokens
    Remove {
        /// User name
        user: String,
    },
    /// Set a user's password and invalidate their logins
    #[command(after_help = PASSWORDS)]
    Password {
        /// User name
        user: String,
        /// Remove the password
        #[arg(long)]
        none: bool,
    },
    /// Add or remove a user's roles
    #[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
    Roles {
        /// User name
        user: String,
        /// Roles to add
        #[arg(long, value_name = "ROLE", value_delimiter = ',', group = "change")]
        add: Vec<String>,
        /// Roles to remove
        #[arg(long, value_name = "ROLE", value_delimiter = ',', group = "change")]
        remove: Vec<String>,
    },
    /// Set a user's per-node rate limits; with no flags, restore the defaults
    Limit {
        /// User name
        #[arg(required_unless_present = "default")]
        user: Option<String>,
        /// Set the default limits, which apply to users without their own
        #[arg(long, conflicts_with = "user")]
        default: bool,
        /// Requests per second (0: unlimited)
        #[arg(long, value_name = "N")]
        requests: Option<u64>,
        /// Request and response bytes per second (0: unlimited)
        #[arg(long, value_name = "N", value_parser = quorate_util::units::parse_size)]
        bytes: Option<u64>,
        /// Concurrent requests (0: unlimited)
        #[arg(long, value_name = "N")]
        in_flight: Option<u64>,
    },
}

/// Subcommands of `role`.
#[derive(Debug, Subcommand)]
pub enum RoleCommand {
    /// Add a role with no permissions
    Add {
        /// Role name
        role: String,
    },
    /// Remove a role and unassign it from all users
    Remove {
        /// Role name
        role: String,
    },
}

/// Arguments of `grant` and `revoke`.
#[derive(Debug, Args)]
pub struct GrantArgs {
    /// Role to change
    pub role: String,
    /// Comma-separated permissions
    #[arg(value_name = "RIGHTS", value_parser = parse_right)]
    #[arg(value_delimiter = ',', required = true)]
    pub rights: Vec<Right>,
    /// Apply to keys that begin with PREFIX
    #[arg(long, group = "keys")]
    pub prefix: Option<std::ffi::OsString>,
    /// Apply to keys from START (inclusive) to END (exclusive)
    #[arg(long, num_args = 2, value_names = ["START", "END"], group = "keys")]
    pub range: Vec<std::ffi::OsString>,
    /// Apply to a single key
    #[arg(long, value_name = "KEY", group = "keys")]
    pub exact: Option<std::ffi::OsString>,
    /// Apply to all keys
    #[arg(long, group = "keys")]
    pub all_keys: bool,
}

/// Subcommands of `token`.
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create and print a token; it cannot be shown again
    Create {
        /// User that the token authenticates as
        user: String,
        /// Token name, used to revoke it
        name: String,
        /// Validity period
        #[arg(long, value_name = "DURATION", value_parser = lifetime, default_value = "90days")]
        valid: Duration,
    },
    /// Revoke a token
    Revoke {
        /// User that owns the token
        user: String,
        /// Token name
        name: String,
    },
}

/// Subcommands of `auth`.
#[derive(Debug, Subcommand)]
pub enum ModeCommand {
    /// Require authentication; you must be a user with the security permission
    Enable,
    /// Allow all requests without authentication; users and roles are kept
    Disable,
    /// Print whether authentication is enabled; exit code 1 if not
    Status,
    /// Replace the keys that sign login tokens, which logs out all users
    RotateKey,
    /// Write all users and roles to a file, with the hashes of passwords and API tokens
    Export {
        /// File to create or replace; only you can read it
        file: PathBuf,
    },
    /// Add the users and roles of an exported file; safe to repeat
    Import(ImportArgs),
}

/// Arguments of `auth import`.
#[derive(Debug, Args)]
pub struct ImportArgs {
    /// File written by `kvctl auth export`; - reads standard input
    pub file: PathBuf,
    /// Where a user, a role or the default limits differ, keep the cluster's version
    #[arg(long, conflicts_with = "replace")]
    pub keep_existing: bool,
    /// Where they differ, take the file's version
    #[arg(long)]
    pub replace: bool,
    /// Remove the users, roles and default limits that the file lacks
    #[arg(long)]
    pub prune: bool,
    /// Leave out the file's API tokens
    #[arg(long)]
    pub without_tokens: bool,
    /// Print what would change, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

/// Subcommands of `audit`.
#[derive(Debug, Subcommand)]
pub enum AuditCommand {
    /// Verify the hash chain and anchor; print the first bad line with exit code 1
    Verify {
        /// The node's --audit-dir, or a copy of it
        dir: PathBuf,
        /// Node that wrote the log, such as n2 or 2
        #[arg(long, value_parser = node, required_unless_present = "offline")]
        node: Option<NodeRef>,
        /// Do not contact the cluster; a truncated log then goes undetected
        #[arg(long, conflicts_with = "node")]
        offline: bool,
    },
}

/// Parses the name of a permission.
pub fn parse_right(text: &str) -> Result<Right, String> {
    let all = || root_grants().map(|grant| grant.right());
    all().find(|right| right.name() == text).ok_or_else(|| {
        format!("expected one of {}", all().map(Right::name).collect::<Vec<_>>().join(", "))
    })
}

fn lifetime(text: &str) -> Result<Duration, String> {
    let limits = Duration::from_secs(1)..=Duration::from_secs(100 * 366 * 24 * 3_600);
    let parsed =
        quorate_util::units::parse_duration(text).ok().filter(|time| limits.contains(time));
    parsed.ok_or_else(|| "expected a duration such as 12h, 90days or 1year, up to 100years".into())
}
