//! The arguments of `mirror`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

const RUN_NOTES: &str = "\
--endpoints is the standby. The mirror keeps no state of its own, waits out outages of either side,
and ends with exit code 5 when another mirror, a switchover or a promotion takes over.

CRDT keyspaces are not mirrored. Only a switchover carries leases over.";

const SWITCHOVER_NOTES: &str = "\
--endpoints is the standby. Writes fail briefly. The source then becomes a standby, which a mirror
in the other direction continues without a new copy. After an interruption, repeat the command.";

const PROMOTE_NOTES: &str = "\
--endpoints is the standby. Writes after its last checkpoint are lost, and the old primary is not
stopped. After an interruption, repeat the command.";

/// The subcommands of `mirror`.
#[derive(Debug, Subcommand)]
pub enum MirrorCommand {
    /// Copy keyspaces to a standby and keep them current, until interrupted
    #[command(after_help = RUN_NOTES)]
    Run {
        /// Discard the data of the standby's keyspaces. If one has been a standby before, or its
        /// source is empty, this needs the code that the refusal prints
        #[arg(long, value_name = "CODE", require_equals = true)]
        replace: Option<Option<String>>,
        #[command(flatten)]
        source: SourceArgs,
    },
    /// Show the source and lag of standby keyspaces; exit code 1 unless all can be promoted
    Status {
        /// Keyspaces of the standby [default: all that are or were standbys]
        #[arg(value_name = "KEYSPACE")]
        keyspaces: Vec<String>,
    },
    /// Exchange the roles of source and standby without losing a write
    #[command(after_help = SWITCHOVER_NOTES)]
    Switchover {
        /// Make the source writable again after an interrupted switchover
        #[arg(long)]
        abort: bool,
        #[command(flatten)]
        source: SourceArgs,
    },
    /// Make a standby writable after the loss of its source
    #[command(after_help = PROMOTE_NOTES)]
    Promote {
        /// Keyspaces of the standby [default: all standbys]
        #[arg(value_name = "KEYSPACE")]
        keyspaces: Vec<String>,
        /// Also promote a keyspace in a state that the source may never have had
        #[arg(long)]
        accept_inconsistent: bool,
        /// Do not copy the shards to raise their revisions; safe only if the source was not
        /// restored or recovered after the mirror's last checkpoint
        #[arg(long)]
        skip_rebuild: bool,
    },
}

/// The source cluster and its keyspaces.
#[derive(Debug, Args)]
pub struct SourceArgs {
    /// Keyspaces of the source [default: all without a CRDT type]
    #[arg(value_name = "KEYSPACE")]
    pub keyspaces: Vec<String>,
    /// Nodes of the source. It gets only the --from-* credentials, or its own saved login
    #[arg(long, required = true, value_name = "HOST:PORT", value_delimiter = ',')]
    pub from: Vec<String>,
    /// Name of the only keyspace in the standby, which may then be the same cluster
    #[arg(long = "as", value_name = "NAME")]
    pub rename: Option<String>,
    /// Create keyspaces without the required labels that the standby's nodes lack
    #[arg(long)]
    pub ignore_placement: bool,
    /// Also copy users and roles, and remove the standby's others except your own; needs the
    /// security right on both sides
    #[arg(long)]
    pub users: bool,
    /// Like --cacert, for the source
    #[arg(long, value_name = "FILE")]
    pub from_cacert: Option<PathBuf>,
    /// Like --cert, for the source
    #[arg(long, value_name = "FILE", requires_all = ["from_key", "from_cacert"])]
    pub from_cert: Option<PathBuf>,
    /// Like --key, for the source
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    pub from_key: Option<PathBuf>,
    /// Like --crl, for the source
    #[arg(long, value_name = "FILE", requires = "from_cacert")]
    pub from_crl: Option<PathBuf>,
    /// Like --server-name, for the source
    #[arg(long, value_name = "NAME", requires = "from_cacert")]
    pub from_server_name: Option<String>,
    /// Like --bearer-file, for the source
    #[arg(long, value_name = "FILE")]
    pub from_bearer_file: Option<PathBuf>,
}
