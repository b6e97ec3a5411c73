//! Node configuration: the names, defaults, sources and validation of all settings.
//!
//! A setting comes from a flag (`--peer-listen`), an environment variable (`QUORATE_PEER_LISTEN`),
//! a key in the `--config` file (`peer-listen`) or its default, in that order of priority. Values
//! remain text until [`resolve`] parses them, so every source produces the same errors.
//!
//! This crate does not open the files that settings refer to. The code that uses a setting
//! interprets it.

#![allow(rustdoc::bare_urls, reason = "the comments of settings are also their help texts")]

mod args;
mod audit;
mod error;
mod etcd;
mod home;
mod hosts;
mod key;
mod layers;
mod log;
mod macros;
mod memory;
mod resolve;
mod setting_value;
mod show;
mod source;
mod tunables;
mod validate;
mod value;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use quorate_bugs::Bugs;
use quorate_proto::limits::SHARDS_MAX;
use quorate_raft::NodeId;
use quorate_util::platform::short_host_name;

use resolve::Resolver;
use validate::{
    CONNECTION_LIFETIME, at_least_one_mib, enough_memory, replica_count, retention, value_size,
    within,
};

pub use args::ConfigArgs;
pub use audit::{AuditFull, AuditKeys, AuditLevel, AuditLevels};
pub use error::ConfigError;
pub use etcd::{EtcdEndpoint, EtcdVersion, Origins};
pub use home::{expand_home, path_parser};
pub use hosts::HostNames;
pub use layers::{CONFIG_VARIABLE, Environment, Layers, decode_utf8};
pub use log::{LogFilter, LogFormat};
pub use memory::{MEMORY_MIN, MemoryPlan, default_memory};
pub use quorate_util::units::parse_duration;
pub use resolve::{EffectiveSetting, Resolved, resolve};
pub use show::table;
pub use source::Source;
pub use tunables::{OwnTunables, Tunables, parse_tunable};
pub use value::{FilePath, HostPort, LogStore, Size};

/// The default client port.
pub const DEFAULT_PORT: u16 = 7401;

macros::settings! {
    /// A node's parsed configuration, with defaults applied. Check it with [`Config::validate`].
    pub struct Config |resolver| {
        /// Unique id of this node; never reuse it within a cluster
        ///
        /// From 1 to 4,294,967,295.
        NodeId "node-id" node_id: NodeId = NodeId(1);

        /// Unique name of a node with --discover [default: the host name up to its first dot]
        Name "name" name: String => match resolver.discovers() {
            true => (short_host_name(), "the host name"),
            false => (String::new(), "none without discover"),
        };

        /// Data directory
        DataDir "data-dir" data_dir: PathBuf => (PathBuf::new(), "not set");

        /// Address to listen on for clients
        Listen "listen" listen: SocketAddr = (Ipv4Addr::LOCALHOST, DEFAULT_PORT).into();

        /// Address to listen on for peers; must differ from --listen if --secret-file is set
        /// [default: this node's entry in --initial-cluster; --listen without --secret-file; none
        /// for a single node]
        ///
        /// If the entry has a host name, its port is combined with the IP address of `listen`.
        PeerListen "peer-listen" peer_listen: Option<SocketAddr> =>
            match resolver.initial_address_with_peers(node_id) {
                Some(_) if !resolver.is_set(Key::SecretFile) => (Some(listen), "as listen"),
                Some(entry) => (Some(entry.bind_address(listen)), "the entry in initial-cluster"),
                None => (None, "none for a single node"),
            };

        /// Address to serve /metrics and the health probes on [default: none]
        MetricsListen "metrics-listen" metrics_listen: Option<SocketAddr> => (None, "none");

        /// Address to serve the web console and the HTTP API on [default: none]
        HttpListen "http-listen" http_listen: Option<SocketAddr> => (None, "none");

        /// Host name by which clients reach --http-listen, besides localhost and the advertised
        /// ones; may be repeated [default: none]
        HttpHosts "http-hosts" http_hosts: HostNames => (HostNames::default(), "none");

        /// Address advertised to peers [default: this node's entry in --initial-cluster, else
        /// --peer-listen, else --listen; with --discover, --name replaces a wildcard]
        ///
        /// Host names are resolved for every connection.
        Advertise "advertise" advertise: HostPort =>
            match (resolver.initial_address(node_id), peer_listen) {
                (Some(address), _) => (address, "the entry in initial-cluster"),
                (None, Some(address)) => (HostPort::named(address, &name), "as peer-listen"),
                (None, None) => (listen.into(), "as listen"),
            };

        /// Address advertised to clients [default: --listen; --advertise for a node with one
        /// listener]
        AdvertiseClient "advertise-client" advertise_client: HostPort => match peer_listen {
            Some(_) if !name.is_empty() && listen.ip().is_unspecified() => {
                (HostPort { port: listen.port(), ..advertise.clone() }, "the host of advertise")
            }
            Some(peers) if peers != listen => (listen.into(), "as listen"),
            _ => (advertise.clone(), "as advertise"),
        };

        /// Serve the etcd API for a keyspace on this address, as in 127.0.0.1:2379=k8s; may be
        /// repeated [default: none]
        ///
        /// Create the keyspace with `kvctl keyspace create NAME --etcd`.
        EtcdListen "etcd-listen" etcd_listen: Vec<EtcdEndpoint<SocketAddr>> => (Vec::new(), "none");

        /// Address of a keyspace's etcd listener in the member list; may be repeated [default:
        /// --etcd-listen, with the host of --advertise-client in place of a wildcard]
        EtcdAdvertise "etcd-advertise" etcd_advertise: Vec<EtcdEndpoint<HostPort>> =>
            (Vec::new(), "as etcd-listen");

        /// Origin of web pages that may use the etcd listeners, as in https://admin.example; may be
        /// repeated [default: none]
        EtcdOrigins "etcd-origins" etcd_origins: Origins => (Origins::default(), "none");

        /// Version that the etcd listeners report, by which clients choose their features
        EtcdVersion "etcd-version" etcd_version: EtcdVersion = EtcdVersion([3, 6, 0]);

        /// On the etcd listeners, keep a login token valid until it is unused for --login-ttl
        EtcdRenewTokens "etcd-renew-tokens" etcd_renew_tokens: bool = false;

        /// Name of the cluster; peers with a different name are rejected
        ClusterName "cluster-name" cluster_name: String = "quorate".to_owned();

        /// Peer addresses of all initial members; later used only to find peers [default: only this
        /// node]
        InitialCluster "initial-cluster" initial_cluster: BTreeMap<NodeId, HostPort> =>
            (BTreeMap::from([(node_id, advertise.clone())]), "only this node");

        /// Peer addresses of members of a running cluster to join [default: none]
        ///
        /// A node with this setting never bootstraps a cluster.
        Join "join" join: Vec<HostPort> => (Vec::new(), "none");

        /// Peer addresses at which to look for the cluster, which then gives this node its id
        /// [default: none]
        ///
        /// It replaces `node-id`, `initial-cluster` and `join`, and can be the same on all nodes.
        Discover "discover" discover: Vec<HostPort> => (Vec::new(), "none");

        /// If no cluster responds, the first N entries of --discover found one; 0 = only join
        Expect "expect" expect: usize = 0;

        /// With --discover and an empty directory, replace the unreachable member of this name,
        /// under the checks of `kvctl node replace`
        AutoReplace "auto-replace" auto_replace: bool = false;

        /// A name that changes with each rollout, which makes `kvnode health --caught-up --serving`
        /// wait for groups without a majority too [default: none]
        RolloutId "rollout-id" rollout_id: String => (String::new(), "none");

        /// Keep the cluster version from rising, so that an upgrade can be rolled back
        ///
        /// The version rises once no node has this setting. It does not affect a new cluster.
        HoldClusterVersion "hold-cluster-version" hold_cluster_version: bool = false;

        /// File with the secret that authenticates nodes to each other, created by `kvnode secret`
        /// [default: peers are not authenticated; a single node generates its own]
        SecretFile "secret-file" secret_file: Option<FilePath> => (None, "none");

        /// File with a second secret that is accepted but not used, while the secret is replaced
        AcceptSecretFile "accept-secret-file" accept_secret_file: Option<FilePath> =>
            (None, "none");

        /// Number of shards in a new cluster, 1 to 4096
        ///
        /// Only used at bootstrap.
        Shards "shards" shards: u32 = 8, check within(1..=SHARDS_MAX as u32);

        /// Number of replicas per shard in a new cluster: 1, 3, 5 or 7
        ///
        /// Only used at bootstrap.
        Replicas "replicas" replicas: u32 = 3, check replica_count;

        /// Where to store the Raft log: sled or file [default: file; an existing data directory
        /// keeps its store]
        LogStore "log-store" log_store: Option<LogStore> =>
            (None, "file, or the data directory's store");

        /// Where to store large values: file or sled
        ///
        /// After a change, the node moves the existing values while it serves.
        ValueStore "value-store" value_store: LogStore = LogStore::File;

        /// Locality labels; the replicas of a shard are spread over localities [default: none]
        Locality "locality" locality: BTreeMap<String, String> => (BTreeMap::new(), "");

        /// Memory budget for caches, logs and queues, at least 128MiB [default: a quarter of the
        /// machine's memory or cgroup limit, at most 2GiB]
        Memory "memory" memory: MemoryPlan =>
            (MemoryPlan::new(resolver.default_memory), "a quarter of the memory, at most 2GiB"),
            check enough_memory;

        /// Memory for CRDT updates that are not settled yet [default: an eighth of --memory]
        ///
        /// It limits how much a node accepts during a partition, and is in addition to `memory`.
        JournalBytes "journal-bytes" journal_bytes: Size =>
            (Size((memory.total.max(MEMORY_MIN) / 8) as usize), "an eighth of memory"),
            check at_least_one_mib;

        /// Maximum size of a value
        MaxValueSize "max-value-size" max_value_size: Size = Size(1 << 20), check value_size;

        /// Maximum number of client connections of the gRPC listener, and of each etcd listener
        /// [default: one for each 128KiB of --memory, at most 65536]
        MaxConnections "max-connections" max_connections: usize =>
            (memory.connections(), "one for each 128KiB of memory"), check within(1..=1 << 16);

        /// Maximum number of connections of the HTTP listener [default: --max-connections]
        MaxHttpConnections "max-http-connections" max_http_connections: usize =>
            (max_connections.clamp(1, 1 << 16), "as max-connections"), check within(1..=1 << 16);

        /// Maximum number of requests in flight per client connection
        MaxCallsPerConnection "max-calls-per-connection" max_calls_per_connection: u32 = 256,
            check within(1..=1 << 16);

        /// Maximum number of watches of the native API, and of each etcd listener
        MaxWatches "max-watches" max_watches: usize = 10_000, check within(1..=1 << 20);

        /// Close native client connections that have been idle for this long, with ±10% jitter
        MaxConnectionIdle "max-connection-idle" max_connection_idle: Duration
            = Duration::from_secs(5 * 60), check within(CONNECTION_LIFETIME);

        /// Gracefully close native client connections at this age, with ±10% jitter
        MaxConnectionAge "max-connection-age" max_connection_age: Duration
            = Duration::from_secs(60 * 60), check within(CONNECTION_LIFETIME);

        /// Interval between a leader's heartbeats
        Heartbeat "heartbeat" heartbeat: Duration = Duration::from_millis(100);

        /// Minimum election timeout
        ElectionMin "election-min" election_min: Duration = Duration::from_millis(600);

        /// Maximum election timeout
        ElectionMax "election-max" election_max: Duration = Duration::from_millis(1200);

        /// Serve `lease` reads from the leader's lease, without contacting a quorum
        ///
        /// Set it on all nodes. Lease reads are linearizable as long as clock rates differ by at
        /// most 1%.
        LeaseReads "lease-reads" lease_reads: bool = false;

        /// Idle time after which a shard quiesces and stops sending heartbeats; 0ms = never
        ///
        /// The next request wakes the shard.
        RestAfter "rest-after" rest_after: Duration = Duration::from_secs(10);

        /// Time after which an unreachable node's replicas are rebuilt elsewhere; 0ms = no repairs
        ///
        /// Use the same value on all nodes. Damaged or divergent replicas are rebuilt immediately,
        /// unless it is 0ms.
        RepairAfter "repair-after" repair_after: Duration = Duration::from_secs(10 * 60);

        /// Maximum rate, in bytes per second, at which this node receives snapshots for new
        /// replicas
        MoveRate "move-rate" move_rate: Size = Size(16 << 20), check at_least_one_mib;

        /// Rate of moves, splits and merges, in bytes per second, while a node is serving clients
        /// [default: an eighth of --move-rate, at least 1MiB]
        ///
        /// Repairs are throttled only while clients saturate the CPU. A move is not throttled if it
        /// could then not keep up with the writes to its shard.
        MoveRateBusy "move-rate-busy" move_rate_busy: Size => tunables::busy_rate(move_rate),
            check at_least_one_mib;

        /// Rate that replaces --move-rate-busy while a node has CPU time to spare [default:
        /// --move-rate-busy if that is set, else five eighths of --move-rate]
        MoveRateSpare "move-rate-spare" move_rate_spare: Size =>
            tunables::spare_rate(resolver, move_rate, move_rate_busy),
            check at_least_one_mib;

        /// Keys per second that this node deletes when many expire together
        ///
        /// A higher rate removes them sooner, and slows other writes more. It is exceeded while
        /// clients write keys with a TTL faster than this.
        ExpiryRate "expiry-rate" expiry_rate: u32 = 4_000, check within(100..=10_000_000);

        /// How long keyspaces that set no retention keep their changes; 0ms = only on demand
        ///
        /// Use the same value on all nodes. It is stored in the settings of each such keyspace, so
        /// changing it later does not affect them.
        DefaultRetention "default-retention" default_retention: Duration = Duration::ZERO,
            check retention;

        /// Split a shard when its keys and values exceed this size; 0B = never
        ShardSplitBytes "shard-split-bytes" shard_split_bytes: Size = Size(512 << 20);

        /// Split a shard when it exceeds this many reads and writes per second; 0 = never split for
        /// load
        ///
        /// A less busy shard is split only if that is needed to spread the load over the nodes.
        ShardSplitLoad "shard-split-load" shard_split_load: u32 = 50_000;

        /// Merge idle neighbours from an automatic split when they total at most this size; 0B =
        /// never [default: a quarter of --shard-split-bytes, at most 128MiB]
        ShardMergeBytes "shard-merge-bytes" shard_merge_bytes: Size =>
            tunables::merge_bytes(shard_split_bytes);

        /// Allow non-loopback listeners without TLS, and non-loopback peers without --secret-file
        Insecure "insecure" insecure: bool = false;

        /// PEM file with this node's certificate; enables TLS for clients and /metrics. All TLS
        /// files are reloaded when they change [default: no TLS]
        Cert "cert" cert: Option<FilePath> => (None, "none");

        /// PEM file with the private key of --cert
        CertKey "key" key: Option<FilePath> => (None, "none");

        /// PEM file with the CAs of client certificates; clients then need a certificate, or a
        /// token once auth is enabled [default: no client certificate is requested]
        ClientCa "client-ca" client_ca: Option<FilePath> => (None, "none");

        /// PEM file with the certificate that identifies this node to its peers [default: --cert]
        PeerCert "peer-cert" peer_cert: Option<FilePath> => (cert.clone(), "as cert");

        /// PEM file with the private key of --peer-cert [default: --key]
        PeerKey "peer-key" peer_key: Option<FilePath> => (key.clone(), "as key");

        /// PEM file with the CAs of node certificates; enables TLS between nodes [default: no TLS
        /// between nodes]
        PeerCa "peer-ca" peer_ca: Option<FilePath> => (None, "none");

        /// Accept one certificate for all nodes, whose holder can act as any of them
        SharedCert "shared-cert" shared_cert: bool = false;

        /// PEM file with revocation lists for client and node certificates [default: none]
        Crl "crl" crl: Option<FilePath> => (None, "none");

        /// Accept plaintext connections until this time, such as 2027-01-31T18:00:00Z, while a
        /// running cluster switches to TLS [default: never]
        TlsMigrate "tls-migrate" tls_migrate: Option<SystemTime> => (None, "none");

        /// How long the node keeps serving after the meta group last confirmed its users and roles
        ///
        /// Revocations take effect on all nodes within this time.
        AuthLease "auth-lease" auth_lease: Duration = Duration::from_secs(10),
            check within(Duration::from_secs(1)..=Duration::from_secs(60));

        /// Lifetime of a login token
        LoginTtl "login-ttl" login_ttl: Duration = Duration::from_secs(60 * 60),
            check within(Duration::from_secs(1)..=Duration::from_secs(12 * 60 * 60));

        /// File with the public keys of an identity provider whose JWTs are accepted; reloaded when
        /// it changes [default: no JWTs]
        JwksFile "jwks-file" jwks_file: Option<FilePath> => (None, "none");

        /// Required value of a JWT's `iss` claim
        JwtIssuer "jwt-issuer" jwt_issuer: Option<String> => (None, "none");

        /// Audience that a JWT's `aud` claim must contain
        JwtAudience "jwt-audience" jwt_audience: String = "quorate".to_owned();

        /// JWT claim that holds the user name; dots select a nested claim
        JwtUserClaim "jwt-user-claim" jwt_user_claim: String = "sub".to_owned();

        /// JWT claim that holds the roles; dots select a nested claim, as in `realm_access.roles`
        JwtRolesClaim "jwt-roles-claim" jwt_roles_claim: String = "roles".to_owned();

        /// Directory for this node's audit log [default: no audit log]
        AuditDir "audit-dir" audit_dir: Option<PathBuf> => (None, "none");

        /// Requests to audit: none, denied or all, for each of read, write, admin and login
        AuditLevel "audit-level" audit_level: AuditLevels = AuditLevels::default();

        /// How keys appear in the audit log: plain, or hash (the first 16 bytes of their SHA-256)
        AuditKeys "audit-keys" audit_keys: AuditKeys = AuditKeys::Plain;

        /// What to do when the audit log cannot keep up: drop-and-count serves requests without
        /// logging them, block rejects them
        AuditFull "audit-full" audit_full: AuditFull = AuditFull::DropAndCount;

        /// Maximum total size of the audit log, which rotates through eight files
        AuditSize "audit-size" audit_size: Size = Size(1 << 30), check at_least_one_mib;

        /// Enable gRPC server reflection, for tools such as grpcurl
        Reflection "reflection" reflection: bool = true;

        /// Allow core dumps, which can contain keys, values and secrets
        CoreDumps "core-dumps" core_dumps: bool = false;

        /// Minimum log level, or a filter such as info,quorate_raft=debug [env: QUORATE_LOG]
        LogLevel "log-level" log_filter: LogFilter = LogFilter::from_level("info");

        /// Log format: text, json, or auto (text on a terminal, otherwise json) [default: auto]
        LogFormat "log-format" log_format: LogFormat => (LogFormat::Auto, "");
    } with {
        /// Whether `node-id` or `initial-cluster` was set explicitly.
        id_given: bool = resolver.is_set(Key::NodeId) || resolver.is_set(Key::InitialCluster);
        /// Whether `shards` was set explicitly.
        shards_given: bool = resolver.is_set(Key::Shards);
        /// Whether `replicas` was set explicitly.
        replicas_given: bool = resolver.is_set(Key::Replicas);
        /// What [`Config::tunables`] needs. Read the fields of those settings only through it.
        own_tunables: OwnTunables = OwnTunables::of(resolver);
        /// The seeded bug to enable in a test build. Set by `kvnode`.
        bugs: Bugs = Bugs::default();
    }
}

impl Config {
    /// Whether the node has a name, and gets its id from the cluster.
    #[must_use]
    pub fn discovers(&self) -> bool {
        !self.discover.is_empty()
    }

    /// Whether peers are served on the client port.
    #[must_use]
    pub fn shares_listener(&self) -> bool {
        self.peer_listen == Some(self.listen) && self.listen.port() != 0
    }

    /// The part of the buffer for recent changes that each etcd listener takes. At least half
    /// remains for the native API.
    #[must_use]
    pub fn etcd_watch_buffer(&self) -> usize {
        self.memory.watch_buffer_budget() as usize / (2 * self.etcd_listen.len()).max(8)
    }

    /// The URLs at which clients reach this node's etcd listeners for a keyspace.
    #[must_use]
    pub fn etcd_urls(&self, keyspace: &str) -> Vec<String> {
        let given = self.etcd_advertise.iter().filter(|it| it.keyspace == keyspace);
        let mut addresses: Vec<HostPort> = given.map(|it| it.address.clone()).collect();
        if addresses.is_empty() {
            let listeners = self.etcd_listen.iter().filter(|it| it.keyspace == keyspace);
            addresses.extend(listeners.map(|it| match it.address.ip().is_unspecified() {
                true => HostPort { port: it.address.port(), ..self.advertise_client.clone() },
                false => it.address.into(),
            }));
        }
        let scheme = if self.cert.is_some() { "https" } else { "http" };
        addresses.iter().map(|address| format!("{scheme}://{address}")).collect()
    }

    /// Returns the URLs of all etcd listeners, in the form that the cluster map has.
    #[must_use]
    pub fn announced_etcd_urls(&self) -> BTreeMap<String, String> {
        let keyspaces = self.etcd_listen.iter().map(|it| &it.keyspace);
        keyspaces.map(|name| (name.clone(), self.etcd_urls(name).join(","))).collect()
    }

    /// Whether the settings ask for a node without a secret. Any other node without `secret-file`
    /// is a single node, which generates its own.
    #[must_use]
    pub fn omits_secret(&self) -> bool {
        self.secret_file.is_none() && (self.initial_cluster.len() > 1 || self.shares_listener())
    }

    /// Checks that the settings allow running without a secret. [`Config::validate`] includes this
    /// check if [`Config::omits_secret`].
    ///
    /// # Errors
    /// Names the setting that requires a secret.
    pub fn validate_without_secret(&self) -> Result<(), ConfigError> {
        validate::without_secret(self)
    }

    /// Validates each setting and their combination.
    ///
    /// # Errors
    /// Lists every invalid setting with its limit, flag and variable.
    pub fn validate(&self) -> Result<(), ConfigError> {
        validate::validate(self, validate::DataDir::Required)
    }

    /// Like [`Config::validate`], but does not require a data directory.
    ///
    /// # Errors
    /// See [`Config::validate`].
    pub fn validate_without_data_dir(&self) -> Result<(), ConfigError> {
        validate::validate(self, validate::DataDir::Optional)
    }
}
