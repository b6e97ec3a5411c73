//! Validation of individual settings and of their combinations.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::memory::{MEMORY_MIN, MemoryPlan};
use super::setting_value::SettingValue;
use super::value::{self, HostPort, Size};
use quorate_proto::limits::{REPLICAS_MAX, TTL_MAX, TTL_MIN, VALUE_BYTES_CEILING};
use quorate_proto::node_name;

use super::{Config, ConfigError, EtcdEndpoint, Key};

/// Valid range for a connection's idle timeout and maximum age. The upper bound prevents clock
/// overflow.
pub(super) const CONNECTION_LIFETIME: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(365 * 24 * 3600);

/// Returns a validator that requires a value in `range`.
pub(super) fn within<T: SettingValue + PartialOrd>(
    range: RangeInclusive<T>,
) -> impl Fn(Key, &T) -> Result<(), ConfigError> {
    move |key, value| {
        if range.contains(value) {
            return Ok(());
        }
        let [given, min, max] = [value, range.start(), range.end()].map(SettingValue::format);
        reject(key, given, &format!("must be from {min} to {max}"))
    }
}

pub(super) fn retention(key: Key, retention: &Duration) -> Result<(), ConfigError> {
    if retention.is_zero() { Ok(()) } else { within(TTL_MIN..=TTL_MAX)(key, retention) }
}

pub(super) fn replica_count(key: Key, replicas: &u32) -> Result<(), ConfigError> {
    if replicas.is_multiple_of(2) || *replicas > REPLICAS_MAX {
        return reject(
            key,
            replicas,
            "must be 1, 3, 5 or 7: an even number adds a replica but no fault tolerance",
        );
    }
    Ok(())
}

pub(super) fn enough_memory(key: Key, plan: &MemoryPlan) -> Result<(), ConfigError> {
    if plan.total < MEMORY_MIN {
        let min = value::format_bytes(MEMORY_MIN);
        return reject(key, plan.format(), &format!("must be at least {min}"));
    }
    Ok(())
}

/// Validates `max-value-size`. The message counts bytes, to match the error for an oversized value.
pub(super) fn value_size(key: Key, size: &Size) -> Result<(), ConfigError> {
    within(1..=VALUE_BYTES_CEILING)(key, &size.0)
}

/// Requires at least 1 MiB. At a lower move rate the sender would consider the receiver stalled,
/// and a smaller audit log would rotate away before it is read.
pub(super) fn at_least_one_mib(key: Key, size: &Size) -> Result<(), ConfigError> {
    if size.0 < 1 << 20 { reject(key, size, "must be at least 1MiB") } else { Ok(()) }
}

/// Whether a missing data directory is an error.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DataDir {
    Required,
    Optional,
}

/// See [`Config::validate`].
pub(super) fn validate(config: &Config, data_dir: DataDir) -> Result<(), ConfigError> {
    let first = [
        if data_dir == DataDir::Required { check_data_dir(config) } else { Ok(()) },
        check_names(config),
    ];
    let then = [
        check_timing(config),
        check_addresses(config),
        if config.omits_secret() { without_secret(config) } else { Ok(()) },
        check_join(config),
        check_discover(config),
        check_dependencies(config),
    ];
    let mut errors: Vec<_> = first.into_iter().filter_map(Result::err).collect();
    errors.extend(config.errors());
    errors.extend(then.into_iter().filter_map(Result::err));
    match errors.len() {
        0 => Ok(()),
        1 => Err(errors.remove(0)),
        count => {
            let messages: Vec<_> = errors.iter().map(ToString::to_string).collect();
            let messages = messages.join("\n  ");
            Err(ConfigError::Invalid(format!("{count} settings are invalid:\n  {messages}")))
        }
    }
}

/// Validates the addresses. Each defaults to the previous one, so only the first error is reported.
fn check_addresses(config: &Config) -> Result<(), ConfigError> {
    check_listeners(config)?;
    check_advertised(Key::Advertise, &config.advertise)?;
    check_advertised(Key::AdvertiseClient, &config.advertise_client)?;
    check_api_addresses(config)
}

fn check_api_addresses(config: &Config) -> Result<(), ConfigError> {
    let mut used = vec![Some(config.listen), config.peer_listen, config.metrics_listen];
    let etcd = config.etcd_listen.iter().map(|it| (Key::EtcdListen, &it.address));
    for (key, address) in config.http_listen.iter().map(|it| (Key::HttpListen, it)).chain(etcd) {
        if address.port() == 0 || used.contains(&Some(*address)) {
            return reject(key, address, "each listener needs a fixed port of its own");
        }
        used.push(Some(*address));
    }
    for EtcdEndpoint { address, keyspace } in &config.etcd_advertise {
        check_advertised(Key::EtcdAdvertise, address)?;
        if config.etcd_listen.iter().all(|it| it.keyspace != *keyspace) {
            let reason = "--etcd-listen does not serve that keyspace";
            return reject(Key::EtcdAdvertise, format!("{address}={keyspace}"), reason);
        }
    }
    Ok(())
}

fn reject<T>(key: Key, value: impl Display, reason: &str) -> Result<T, ConfigError> {
    Err(ConfigError::Invalid(format!("{key} is {value}, but {reason}{}", where_set(key))))
}

/// Returns the end of an error message, which names the setting's flag and variable.
pub(super) fn where_set(key: Key) -> String {
    format!(" (--{key} or {})", key.env())
}

fn check_data_dir(config: &Config) -> Result<(), ConfigError> {
    if config.data_dir.as_os_str().is_empty() {
        let variable = Key::DataDir.env();
        return Err(ConfigError::Invalid(format!(
            "data-dir is not set; every node requires its own data directory (--data-dir or \
             {variable})"
        )));
    }
    Ok(())
}

fn check_names(config: &Config) -> Result<(), ConfigError> {
    let legal = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let name = &config.cluster_name;
    if name.is_empty() || name.len() > 64 || !name.chars().all(legal) {
        return reject(
            Key::ClusterName,
            format!("{name:?}"),
            "must be 1 to 64 characters from a-z A-Z 0-9 - _ .",
        );
    }
    if config.node_id.0 == 0 || config.node_id.0 > u64::from(u32::MAX) {
        return reject(Key::NodeId, config.node_id.0, &format!("must be from 1 to {}", u32::MAX));
    }
    if !config.initial_cluster.contains_key(&config.node_id) {
        let listed: Vec<_> = config.initial_cluster.keys().map(|id| id.0.to_string()).collect();
        return reject(
            Key::NodeId,
            config.node_id.0,
            &format!(
                "initial-cluster lists only {}; it must list this node too",
                listed.join(", ")
            ),
        );
    }
    Ok(())
}

/// The length of a Raft tick. Raft timeouts are multiples of it.
const TICK: Duration = Duration::from_millis(10);
/// Maximum election timeout; a longer one is probably a mistake in the unit.
const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(60);

fn check_timing(config: &Config) -> Result<(), ConfigError> {
    let times = [
        (Key::Heartbeat, config.heartbeat),
        (Key::ElectionMin, config.election_min),
        (Key::ElectionMax, config.election_max),
    ];
    for (key, time) in times {
        if time < TICK
            || !time.as_nanos().is_multiple_of(TICK.as_nanos())
            || time > ELECTION_TIMEOUT_MAX
        {
            return reject(
                key,
                value::format_duration(time),
                "must be a multiple of 10ms, from 10ms to 60s",
            );
        }
    }
    if config.election_min < 3 * config.heartbeat {
        return reject(
            Key::ElectionMin,
            value::format_duration(config.election_min),
            &format!(
                "must be at least three times heartbeat ({}), or one lost message starts an \
                 election",
                value::format_duration(config.heartbeat)
            ),
        );
    }
    if config.election_max < config.election_min + config.heartbeat {
        return reject(
            Key::ElectionMax,
            value::format_duration(config.election_max),
            &format!(
                "must exceed election-min ({}) by at least one heartbeat ({}), or candidates keep \
                 splitting the vote",
                value::format_duration(config.election_min),
                value::format_duration(config.heartbeat)
            ),
        );
    }
    Ok(())
}

/// See [`Config::validate_without_secret`]. [`check_listeners`] covers the listen addresses.
pub(super) fn without_secret(config: &Config) -> Result<(), ConfigError> {
    // Every other setting of TLS or authentication requires one of these.
    let protections = [
        (Key::Cert, &config.cert),
        (Key::PeerCert, &config.peer_cert),
        (Key::JwksFile, &config.jwks_file),
    ];
    let own =
        [(Key::Advertise, &config.advertise), (Key::AdvertiseClient, &config.advertise_client)];
    let peers = config.initial_cluster.values().map(|address| (Key::InitialCluster, address));
    let remote = peers.chain(own).find(|(_, address)| !address.is_loopback());
    let cause = match (protections.iter().find(|(_, file)| file.is_some()), remote) {
        (Some((key, _)), _) => format!("{key} is, and TLS and authentication require a secret"),
        (None, Some((key, address))) if !config.insecure => format!(
            "{key} has {address}, and unauthenticated peers beyond loopback require --insecure"
        ),
        _ => return Ok(()),
    };
    let variable = Key::SecretFile.env();
    Err(ConfigError::Invalid(format!(
        "secret-file is not set, but {cause}; create a secret with \
         `kvnode secret --out quorate.secret`, copy that file to each node, and start each with \
         `--secret-file quorate.secret` (--secret-file or {variable})"
    )))
}

fn check_join(config: &Config) -> Result<(), ConfigError> {
    let reason = match config {
        _ if config.join.is_empty() => return Ok(()),
        _ if config.initial_cluster.len() > 1 => {
            "--initial-cluster is also set; a node either bootstraps a cluster or joins one"
        }
        Config { peer_listen: None, .. } => {
            "joining requires --peer-listen, so that the members can reach this node"
        }
        Config { secret_file: None, .. } => {
            "joining requires the cluster's secret; set --secret-file, or first add a secret to a \
             cluster that has none (see docs/security.md)"
        }
        _ => return Ok(()),
    };
    reject(Key::Join, config.join.format(), reason)
}

fn check_discover(config: &Config) -> Result<(), ConfigError> {
    let Config { name, discover, expect, .. } = config;
    if !config.discovers() {
        return Ok(());
    }
    node_name::check(name).or_else(|rule| reject(Key::Name, format!("{name:?}"), rule))?;
    let Some(founders) = discover.get(..*expect) else {
        let reason = format!("--discover must list every founder, and has {}", discover.len());
        return reject(Key::Expect, expect, &reason);
    };
    let reason = if config.id_given || !config.join.is_empty() {
        "it cannot be combined with --node-id, --initial-cluster or --join"
    } else if (1..*expect).any(|at| founders[..at].contains(&founders[at])) {
        "each founder must be listed once"
    } else {
        return Ok(());
    };
    reject(Key::Discover, discover.format(), reason)
}

/// Rejects settings that are ineffective without another setting.
fn check_dependencies(config: &Config) -> Result<(), ConfigError> {
    let Config { cert, key, client_ca, peer_cert, peer_key, peer_ca, crl, .. } = config;
    let serves_peers = config.peer_listen.is_some() && peer_cert.is_some();
    let accepts_secret = config.accept_secret_file.is_some();
    let discovers = config.discovers();
    let needs = [
        (discovers, Key::Discover, config.peer_listen.is_some(), Key::PeerListen),
        (discovers, Key::Discover, config.secret_file.is_some(), Key::SecretFile),
        (!config.name.is_empty(), Key::Name, discovers, Key::Discover),
        (config.expect > 0, Key::Expect, discovers, Key::Discover),
        (config.auto_replace, Key::AutoReplace, discovers, Key::Discover),
        (config.shared_cert, Key::SharedCert, peer_ca.is_some(), Key::PeerCa),
        (accepts_secret, Key::AcceptSecretFile, config.secret_file.is_some(), Key::SecretFile),
        (cert.is_some(), Key::Cert, key.is_some(), Key::CertKey),
        (key.is_some(), Key::CertKey, cert.is_some(), Key::Cert),
        (client_ca.is_some(), Key::ClientCa, cert.is_some(), Key::Cert),
        (peer_ca.is_some(), Key::PeerCa, peer_cert.is_some(), Key::PeerCert),
        (peer_cert.is_some(), Key::PeerCert, peer_key.is_some(), Key::PeerKey),
        (serves_peers, Key::PeerCert, peer_ca.is_some(), Key::PeerCa),
        (crl.is_some(), Key::Crl, client_ca.is_some() || peer_ca.is_some(), Key::ClientCa),
        (config.tls_migrate.is_some(), Key::TlsMigrate, peer_cert.is_some(), Key::Cert),
        (config.jwks_file.is_some(), Key::JwksFile, config.jwt_issuer.is_some(), Key::JwtIssuer),
    ];
    match needs.into_iter().find(|(is_set, _, has_other, _)| *is_set && !has_other) {
        Some((_, set, _, other)) => Err(ConfigError::Invalid(format!(
            "{other} is not set, but {set} requires it (--{other} or {})",
            other.env()
        ))),
        None => Ok(()),
    }
}

fn check_listeners(config: &Config) -> Result<(), ConfigError> {
    let listeners = [
        (Key::Listen, Some(config.listen), &config.cert),
        (Key::PeerListen, config.peer_listen, &config.peer_ca),
        (Key::MetricsListen, config.metrics_listen, &config.cert),
        (Key::HttpListen, config.http_listen, &config.cert),
    ];
    let etcd =
        config.etcd_listen.iter().map(|it| (Key::EtcdListen, Some(it.address), &config.cert));
    for (key, address, tls) in listeners.into_iter().chain(etcd) {
        let Some(address) = address else { continue };
        if !address.ip().is_loopback() && tls.is_none() && !config.insecure {
            return reject(
                key,
                address,
                "it has no TLS, so anyone who reaches it can read and change everything; set \
                 --cert, --key, --client-ca and --peer-ca, listen on loopback, or allow it with \
                 --insecure",
            );
        }
    }
    if config.shares_listener() && config.secret_file.is_some() {
        return reject(
            Key::PeerListen,
            config.listen,
            "that is the address of --listen, and a node with a secret does not serve peers on \
             the client port; use a separate peer port, here and in initial-cluster, as in \
             1=127.0.0.1:7501",
        );
    }
    if let Some(metrics) = config.metrics_listen
        && metrics.port() != 0
        && (metrics == config.listen || Some(metrics) == config.peer_listen)
    {
        return reject(
            Key::MetricsListen,
            metrics,
            "that address is already used by --listen or --peer-listen",
        );
    }
    Ok(())
}

fn check_advertised(key: Key, address: &HostPort) -> Result<(), ConfigError> {
    if address.is_unspecified() {
        return reject(
            key,
            address,
            "other machines cannot connect to a wildcard address; use a reachable host name or IP \
             address",
        );
    }
    if address.port == 0 {
        return reject(key, address, "port 0 is not reachable; use the actual port");
    }
    Ok(())
}
