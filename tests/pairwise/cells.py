"""The dimensions of the suite. A cell has one value of each."""

from typing import NamedTuple


class Cell(NamedTuple):
    operation: str
    api: str
    keyspace: str
    mode: str
    state: str
    expiry: str
    guard: str
    ack: str
    retry: str
    user: str

    def __str__(self) -> str:
        return " ".join(f"{name}={value}" for name, value in self._asdict().items())


READS = "get multi-get scan stream-scan"
KEY_WRITES = "put cas increment expire delete"
WRITES = f"{KEY_WRITES} delete-prefix append"
# `lock` takes the key as a lock and releases it at once. `unlock` releases the key's holder.
LEASES, LOCKS, CRDTS = "renew revoke", "lock unlock", "crdt-add crdt-read"
CONDITIONS = "absent present revision wrong-revision value wrong-value"
FENCES = "fence old-fence"

DIMENSIONS = {
    "operation": f"{READS} {WRITES} {LEASES} {LOCKS} {CRDTS}".split(),
    # `txn` stays on one shard, and `cross-txn` adds a key of another. `rest` and `json` are the
    # paths /v1/kv and /v1/rpc of the HTTP API.
    "api": "grpc pipeline batch txn cross-txn rest json etcd kvctl python".split(),
    # `strict` is a hash keyspace that requires the level `all` and keeps a change history.
    "keyspace": "hash range list round-robin strict etcd crdt".split(),
    "mode": "active read-only standby".split(),
    # The key before the operation.
    "state": "absent present ttl leased locked large".split(),
    # What a write asks for the key's deadline. `keep-or-ttl` sets both `keep_ttl` and `ttl`.
    "expiry": "none ttl keep keep-or-ttl lease".split(),
    "guard": f"none {CONDITIONS} {FENCES}".split(),
    "ack": "quorum all leader".split(),
    # How the request is named. A named request is sent twice.
    "retry": "none session idempotency-key".split(),
    # `off` disables authentication. `owner` and `other` may read and write, but only `owner` and
    # `writer` have granted the cell's leases.
    "user": "off owner other reader writer anonymous".split(),
}


class Rule:
    """The cells that have one of the given values in each named dimension.

    Values are separated by spaces, and a leading `not` selects all others.
    """

    def __init__(self, why: str, **values: str) -> None:
        self.why = why
        self.values: dict[str, frozenset[str]] = {}
        for name, text in values.items():
            known, named = frozenset(DIMENSIONS.get(name, ())), frozenset(text.split()) - {"not"}
            if not named or not named <= known:
                raise ValueError(f"{name}={text} is not among {sorted(known or DIMENSIONS)}")
            self.values[name] = known - named if text.startswith("not ") else named

    def matches(self, cell: Cell) -> bool:
        return all(getattr(cell, name) in values for name, values in self.values.items())


class Refusal(Rule):
    """Cells whose request fails with one of these `reasons`, and changes nothing."""

    def __init__(self, reasons: str, why: str, **values: str) -> None:
        super().__init__(why, **values)
        self.reasons = reasons.split()
