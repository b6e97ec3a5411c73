"""Every combination that does not give the model's result, and why."""

from cells import (
    CONDITIONS,
    CRDTS,
    FENCES,
    KEY_WRITES,
    LEASES,
    LOCKS,
    READS,
    WRITES,
    Cell,
    Refusal,
    Rule,
)

NO_LEASES = "list round-robin crdt"
TRUE_CONDITIONS = [
    {"guard": "none revision"},
    {"guard": "absent", "state": "absent"},
    {"guard": "present value", "state": "not absent"},
]

# These make no sense, so they have no cells.
MEANINGLESS = [
    Rule("Only writes have a level", operation=f"not {WRITES}", ack="not quorum"),
    Rule("Only writes have a guard", operation=f"not {WRITES}", guard="not none"),
    Rule("It is always safe to repeat", operation=f"{READS} crdt-read renew", retry="not none"),
    Rule("A condition tests one key", operation="delete-prefix append", guard=CONDITIONS),
    Rule("It needs a condition", operation="cas", guard=f"not {CONDITIONS}"),
    Rule("It sets no deadline", operation="not put cas increment expire append", expiry="not none"),
    Rule("A new key has no deadline to keep", operation="append", expiry="keep keep-or-ttl"),
    Rule("Only a lock has a holder", operation="unlock", state="not locked"),
    Rule("No key there has a lease", keyspace=NO_LEASES, state="leased locked"),
    Rule("A counter has no deadline or size", keyspace="crdt", state="ttl large"),
    Rule("These scan first, and then send no write", api="kvctl python", operation="delete-prefix",
         state="absent"),
    Rule("The keyspace has one shard", api="cross-txn", keyspace="etcd"),
    Rule("kvctl takes these for CRDT commands", api="kvctl", keyspace="crdt",
         operation=f"{READS} increment delete delete-prefix"),
    Rule("kvctl takes these for plain commands", api="kvctl", keyspace="not crdt", operation=CRDTS),
]  # fmt: skip

# An API has no way to ask for these, so they have no cells.
MISSING = [
    Rule("A mirror copies no CRDT keyspace", keyspace="crdt", mode="standby"),
    Rule("Expire takes no lease", operation="expire", expiry="lease"),
    Rule("Append takes no lease", operation="append", expiry="lease"),
    Rule("Append takes no fence", operation="append", guard=FENCES),
    Rule("These take no client session", operation=f"{LEASES} {LOCKS} {CRDTS}", retry="session"),
    Rule("Only HTTP can send them an idempotency key", operation=f"{LEASES} {LOCKS} {CRDTS}",
         api="not json", retry="idempotency-key"),
    Rule("Only etcd has a second method for scans", api="not etcd", operation="stream-scan"),
    Rule("Only a transaction deletes a range", api="grpc json", operation="delete-prefix"),
    Rule("A pipeline has requests for one key", api="pipeline",
         operation=f"not get {KEY_WRITES} append"),
    Rule("A batch has operations on one key", api="batch", operation=f"not get {KEY_WRITES}"),
    Rule("A program has operations on keys and ranges", api="txn cross-txn",
         operation=f"not get scan {KEY_WRITES} delete-prefix"),
    Rule("Only unary methods are served as JSON", api="json", operation="multi-get scan"),
    Rule("The other operations are under /v1/rpc", api="rest",
         operation="not get scan put expire delete delete-prefix"),
    Rule("HTTP's conditions compare revisions", api="rest", guard="value wrong-value"),
    Rule("An absent key has no ETag", api="rest", guard="revision", state="absent"),
    Rule("Client sessions are under /v1/rpc", api="rest", retry="session"),
    Rule("A listener serves an etcd keyspace", api="etcd", keyspace="not etcd"),
    Rule("etcd lacks these, or has its own locks", api="etcd",
         operation=f"increment expire append {LOCKS} {CRDTS}"),
    Rule("etcd has only leases", api="etcd", expiry="not none lease"),
    Rule("etcd has no fences", api="etcd", guard=FENCES),
    Rule("etcd has no levels", api="etcd", ack="not quorum"),
    Rule("etcd cannot name a write", api="etcd", retry="not none"),
    Rule("kvctl has only client sessions", api="kvctl", retry="idempotency-key"),
    Rule("The package names its writes itself", api="python", retry="not none"),
    Rule("These release only a lock that they took", api="kvctl python", operation="unlock"),
    Rule("The package manages only a lease that it granted", api="python", operation=LEASES),
    Rule("The package's guard is a lock that it holds", api="python", keyspace=NO_LEASES,
         guard=FENCES),
]  # fmt: skip

# If several apply to a cell, any of their reasons will do. USAGE is a client's own refusal.
REFUSALS = [
    # Authentication: docs/security.md and docs/permissions.md.
    Refusal("UNAUTHENTICATED", "A request needs a user", user="anonymous"),
    Refusal("PERMISSION_DENIED", "It needs `write`", user="reader",
            operation=f"not {READS} crdt-read"),
    Refusal("PERMISSION_DENIED", "It needs `read`", user="writer",
            operation=f"{READS} crdt-read increment delete-prefix {LOCKS}"),
    Refusal("PERMISSION_DENIED", "A guard needs `read`", user="writer", guard="not none"),
    Refusal("PERMISSION_DENIED", "Only its owner attaches keys to a lease", user="other",
            expiry="lease", api="not etcd"),
    *(Refusal("PERMISSION_DENIED", "etcd checks that in the branch that runs", user="other",
              expiry="lease", api="etcd", **holds) for holds in TRUE_CONDITIONS),
    Refusal("PERMISSION_DENIED", "Only its owner takes a lock with a lease", user="other",
            operation="lock", api="grpc json"),
    Refusal("PERMISSION_DENIED", "Only its owner revokes a lease", user="other",
            operation="revoke"),
    Refusal("NO_LEASE", "To other users, a lease looks ended", user="other", operation="renew",
            api="kvctl"),

    # Modes: docs/keyspaces.md.
    Refusal("WRONG_MODE", "Only an active keyspace changes", mode="not active",
            operation=f"{WRITES} revoke {LOCKS} crdt-add"),
    Refusal("WRONG_MODE", "A standby's leases are its source's", mode="standby", operation="renew"),

    # Kinds of keyspaces: docs/keyspaces.md, docs/leases.md and docs/crdt.md.
    Refusal("WRONG_KIND USAGE", "CRDTs have their own API", keyspace="crdt",
            operation=f"not {CRDTS}"),
    Refusal("WRONG_KIND", "It needs a CRDT keyspace", keyspace="not crdt", operation=CRDTS),
    Refusal("WRONG_KIND", "It needs lanes", keyspace="not round-robin", operation="append"),
    Refusal("WRONG_KIND", "Appended keys are not overwritten", keyspace="round-robin",
            operation="put cas increment"),
    Refusal("WRONG_KIND", "Leases and locks need hash or range partitioning", keyspace=NO_LEASES,
            operation=f"{LEASES} {LOCKS}"),
    Refusal("WRONG_KIND", "So does a key with a lease", keyspace=NO_LEASES, expiry="lease"),
    Refusal("FENCED NO_PARTITION", "No lock there has a fence", keyspace=NO_LEASES, guard=FENCES),

    # Operations: docs/leases.md and docs/transactions.md.
    Refusal("FENCED", "The lock has another holder", guard="old-fence"),
    Refusal("NOT_A_NUMBER", "The large value is text", operation="increment", state="large",
            guard="none present revision value fence"),
    *(Refusal("BAD_REQUEST", "The level `all` excludes a range delete across shards",
              operation="delete-prefix", **spread) for spread in [
        {"api": "txn cross-txn", "keyspace": "strict"},
        {"api": "txn", "keyspace": "hash", "ack": "all"},
        {"api": "txn", "keyspace": "range list", "ack": "all", "guard": FENCES},
        {"api": "cross-txn", "keyspace": "not strict", "ack": "all"},
    ]),

    # HTTP: docs/http.md.
    Refusal("BAD_REQUEST", "Only writes with a session take an idempotency key", api="rest json",
            operation=f"delete-prefix revoke {LOCKS} crdt-add", retry="idempotency-key"),
    Refusal("BAD_REQUEST", "Levels are under /v1/rpc", api="rest", ack="not quorum"),
    Refusal("BAD_REQUEST", "Leases are under /v1/rpc", api="rest", expiry="lease"),
    Refusal("BAD_REQUEST", "Fences are under /v1/rpc", api="rest", guard=FENCES),

    # kvctl: docs/kvctl.md.
    Refusal("USAGE", "A write id names one write", api="kvctl", operation="delete-prefix",
            retry="session"),

    # `kvctl batch`, `kvctl txn` and the package's `commit` have these conditions.
    Refusal("USAGE", "`cas` compares the value", api="kvctl", operation="put delete expire",
            guard="value wrong-value"),
    Refusal("USAGE", "Only `put` asks for any revision", api="kvctl", operation="cas delete expire",
            guard="present"),
    Refusal("USAGE", "These change only a present key", api="python", operation="delete expire",
            guard="present"),
    Refusal("USAGE", "An increment has no condition", api="kvctl python", operation="increment",
            guard=CONDITIONS),
    Refusal("USAGE", "An absent key has no deadline", api="kvctl python", operation="expire",
            guard="absent"),
    Refusal("USAGE", "An absent key needs no deletion", api="python", operation="delete",
            guard="absent"),
]  # fmt: skip


def reasons(cell: Cell) -> list[str]:
    """Returns the reasons for which the cell may fail. If there are any, it must."""
    listed = [reason for it in REFUSALS if it.matches(cell) for reason in it.reasons]
    if listed and cell.api == "kvctl" and cell.retry == "session":
        # `--write-id` says that an earlier attempt may have been applied.
        listed.append("OUTCOME_UNKNOWN")
    return listed
