//! Validation of the names, partitions and settings in keyspace requests.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_proto::duration::non_negative;
use quorate_proto::keyspace::is_valid_name;
use quorate_proto::level::LevelRow;
use quorate_proto::limits::{
    BOUNDARY_BYTES_MAX, KEYSPACE_NAME_BYTES_MAX, LIST_VALUES_MAX, READERS_MAX, REPLICAS_MAX,
    TTL_MAX, TTL_MIN,
};
use quorate_proto::v1::{
    AckLevel, CrdtType, Failure, KeyspaceSettings, LabelMatch, ListPartition, MapKeyspace,
    Partitioner, Placement, ReadLevel, Reason,
};

/// The limit on labels per constraint, on values per label, and on the bytes of either.
const LABELS_MAX: usize = 64;

/// The widest loss window of asynchronous writes.
const ASYNC_LAG_MAX: Duration = Duration::from_secs(60);

/// The lowest limit on a change history. A smaller number probably lacks its unit.
const RETENTION_BYTES_MIN: u64 = 4 << 10;

/// Returns BAD_REQUEST for `field` unless the condition holds.
macro_rules! require {
    ($holds:expr, $field:expr, $($message:tt)+) => {
        if !$holds {
            return Err($crate::keyspaces::validate::invalid($field, format!($($message)+)));
        }
    };
}
pub(super) use require;

pub(super) fn invalid(field: &str, message: String) -> Failure {
    Failure { field: field.to_owned(), ..Failure::of(Reason::BadRequest, message) }
}

/// Shortens and escapes text from a request, for use in an error.
pub(super) fn quoted(text: &str) -> String {
    let start: String = text.chars().take(80).collect();
    format!("{start:?}{}", if start.len() < text.len() { "..." } else { "" })
}

fn bad_name(kind: &str, name: &str) -> String {
    format!(
        "{} is not a valid {kind} name; use 1 to {KEYSPACE_NAME_BYTES_MAX} characters from a-z, \
         0-9, - and _",
        quoted(name)
    )
}

pub(super) fn keyspace_name(name: &str) -> Result<(), Failure> {
    if is_valid_name(name) {
        return Ok(());
    }
    let failure = Failure::of(Reason::BadKeyspace, bad_name("keyspace", name));
    Err(Failure { field: "name".to_owned(), ..failure })
}

/// Checks the settings and partitions that a keyspace would have after a request.
pub(super) fn keyspace(keyspace: &MapKeyspace) -> Result<(), Failure> {
    etcd(keyspace)?;
    crdt(keyspace)?;
    acknowledgement(keyspace.settings())?;
    default_read(keyspace.settings())?;
    retention(keyspace)?;
    partitions(&keyspace.partitions)?;
    for ListPartition { name, values, .. } in &keyspace.partitions {
        require!(
            !values.is_empty(),
            "partitions",
            "partition {name} has no values; list them with --list {name}=VALUE,..."
        );
    }
    let of_partitions = keyspace.partitions.iter().flat_map(|partition| &partition.placement);
    keyspace.settings().placement.iter().chain(of_partitions).try_for_each(placement)
}

/// Checks that names and values are well formed and unique.
pub(super) fn partitions(partitions: &[ListPartition]) -> Result<(), Failure> {
    let count: usize = partitions.iter().map(|partition| partition.values.len().max(1)).sum();
    require!(
        count <= LIST_VALUES_MAX,
        "partitions",
        "a keyspace can list at most {LIST_VALUES_MAX} values, not {count}"
    );
    let (mut names, mut listed) = (BTreeSet::new(), BTreeSet::new());
    for ListPartition { name, values, .. } in partitions {
        require!(is_valid_name(name), "partitions", "{}", bad_name("partition", name));
        require!(names.insert(name), "partitions", "partition {name} is given twice");
        for value in values {
            require!(
                (1..BOUNDARY_BYTES_MAX).contains(&value.len()) && !value.contains('/'),
                "partitions",
                "{} cannot be listed: a value is the part of a key before its first /, and has 1 \
                 to {} bytes",
                quoted(value),
                BOUNDARY_BYTES_MAX - 1
            );
            require!(
                listed.insert(value),
                "partitions",
                "{} is listed twice; each value belongs to one partition",
                quoted(value)
            );
        }
    }
    Ok(())
}

/// Rejects the options that an etcd keyspace cannot have, and those that only it can.
fn etcd(keyspace: &MapKeyspace) -> Result<(), Failure> {
    let settings = keyspace.settings();
    require!(
        keyspace.etcd || !settings.delete_in_parts,
        "delete_in_parts",
        "--delete-in-parts applies only to keyspaces that are created with --etcd; in others, \
         `kvctl del --prefix` deletes any number of keys"
    );
    for (field, option, is_set) in [
        ("crdt_type", "--type", keyspace.crdt_type != 0),
        ("partitioner", "--partition", keyspace.partitioner() != Partitioner::Hash),
        ("ack", "--ack all", settings.ack() == AckLevel::All),
        ("retention", "--retention 0", settings.history_retention().is_none()),
    ] {
        require!(
            !keyspace.etcd || !is_set,
            field,
            "{option} does not apply to an etcd keyspace, which is one linearizable shard with \
             quorum writes and a change history"
        );
    }
    Ok(())
}

/// Rejects the options that the keyspace would ignore because it has a CRDT type, or lacks one.
fn crdt(keyspace: &MapKeyspace) -> Result<(), Failure> {
    let (number, settings) = (keyspace.crdt_type, keyspace.settings());
    require!(
        CrdtType::try_from(number).is_ok(),
        "crdt_type",
        "{number} is not a CRDT type; see `kvctl keyspace create --help`"
    );
    if keyspace.crdt_type() == CrdtType::Unspecified {
        require!(
            !settings.serve_unconfirmed(),
            "serve_unconfirmed",
            "--serve-unconfirmed applies only to CRDT keyspaces, which are created with --type"
        );
        return Ok(());
    }
    require!(
        keyspace.partitioner() == Partitioner::Hash,
        "partitioner",
        "a CRDT keyspace is partitioned by hash; omit --partition or --type"
    );
    let has_lag = settings.async_lag.is_some_and(|lag| non_negative(lag) != Some(Duration::ZERO));
    for (field, option, is_set, alternative) in [
        ("ack", "--ack", settings.ack != 0, "--copies"),
        ("async_lag", "--async-lag", has_lag, "--copies"),
        ("default_read", "--default-read", settings.default_read != 0, "--reads or --exact"),
    ] {
        require!(
            !is_set,
            field,
            "{option} does not apply to a CRDT keyspace; give {alternative} with each request"
        );
    }
    Ok(())
}

fn acknowledgement(settings: &KeyspaceSettings) -> Result<(), Failure> {
    require!(
        AckLevel::try_from(settings.ack).is_ok_and(|ack| ack != AckLevel::Leader),
        "ack",
        "a keyspace's acknowledgement level is quorum or all; to let writes ask for leader, set \
         --async-lag"
    );
    let lag = settings.async_lag.unwrap_or_default();
    let lag = non_negative(lag).unwrap_or(Duration::MAX);
    require!(
        lag <= ASYNC_LAG_MAX,
        "async_lag",
        "--async-lag must be between 0 and {} s",
        ASYNC_LAG_MAX.as_secs()
    );
    require!(
        lag.is_zero() || settings.ack() != AckLevel::All,
        "async_lag",
        "--ack all applies to every write, so none can be asynchronous; use --async-lag 0 or --ack \
         quorum"
    );
    Ok(())
}

fn default_read(settings: &KeyspaceSettings) -> Result<(), Failure> {
    let (level, bound) = (settings.default_read, settings.default_max_staleness);
    require!(
        settings.default_read() != ReadLevel::Snapshot,
        "default_read",
        "snapshot cannot be a default read level; request it with each read"
    );
    require!(
        level == 0 || LevelRow::of_number(level).is_some(),
        "default_read",
        "{level} is not a read level; use linearizable, lease, session, bounded or stale"
    );
    if settings.default_read() == ReadLevel::Bounded {
        require!(
            bound.and_then(non_negative) > Some(Duration::ZERO),
            "default_max_staleness",
            "bounded reads need a positive maximum staleness, as in --default-read bounded:5s"
        );
    } else {
        require!(
            bound.is_none(),
            "default_max_staleness",
            "only bounded reads have a maximum staleness; omit it, or use the level bounded"
        );
    }
    Ok(())
}

fn retention(keyspace: &MapKeyspace) -> Result<(), Failure> {
    let KeyspaceSettings { retention, retention_bytes: bytes, .. } = *keyspace.settings();
    let age = non_negative(retention.unwrap_or_default()).unwrap_or(Duration::MAX);
    require!(
        !keyspace.is_crdt() || age.is_zero() && bytes == 0,
        if age.is_zero() { "retention_bytes" } else { "retention" },
        "--retention and --retention-bytes do not apply to a CRDT keyspace, which has no watches \
         or snapshots"
    );
    require!(
        age.is_zero() || (TTL_MIN..=TTL_MAX).contains(&age),
        "retention",
        "--retention must be from 1 s to 10 years, or 0 to keep no change history"
    );
    require!(
        bytes == 0 || bytes >= RETENTION_BYTES_MIN,
        "retention_bytes",
        "--retention-bytes must be at least {RETENTION_BYTES_MIN} bytes, not {bytes}"
    );
    Ok(())
}

fn placement(placement: &Placement) -> Result<(), Failure> {
    let Placement { replicas, required, leaders, spread, readers } = placement;
    require!(
        *replicas == 0 || replicas % 2 == 1 && *replicas <= REPLICAS_MAX,
        "placement.replicas",
        "a shard has 1, 3, 5 or 7 replicas, not {replicas}"
    );
    labels("placement.required", required)?;
    labels("placement.leaders", leaders)?;
    if !spread.is_empty() {
        label_text("placement.spread", spread)?;
    }
    let count: u64 = readers.iter().map(|set| u64::from(set.count)).sum();
    require!(
        count <= READERS_MAX.into(),
        "placement.readers",
        "a shard has at most {READERS_MAX} read replicas, not {count}"
    );
    for set in readers {
        require!(set.count > 0, "placement.readers", "a set of read replicas has at least one");
        labels("placement.readers", &set.labels)?;
    }
    Ok(())
}

fn labels(field: &str, labels: &[LabelMatch]) -> Result<(), Failure> {
    require!(labels.len() <= LABELS_MAX, field, "a constraint has at most {LABELS_MAX} labels");
    for LabelMatch { key, values } in labels {
        label_text(field, key)?;
        require!(
            (1..=LABELS_MAX).contains(&values.len()),
            field,
            "label {key} needs 1 to {LABELS_MAX} allowed values"
        );
        values.iter().try_for_each(|value| label_text(field, value))?;
    }
    Ok(())
}

fn label_text(field: &str, text: &str) -> Result<(), Failure> {
    require!(
        (1..=LABELS_MAX).contains(&text.len())
            && text.chars().all(|c| c.is_ascii_graphic() && !",=".contains(c)),
        field,
        "{} is not a label name or value; use 1 to {LABELS_MAX} visible ASCII characters other \
         than , and =",
        quoted(text)
    );
    Ok(())
}
