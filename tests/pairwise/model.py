"""What the manual says that a request returns and leaves behind, unless it is refused."""

from dataclasses import dataclass, replace
from typing import Any

from cells import WRITES, Cell, Rule

Response = dict[str, Any]
"""Facts about a response. Each API reports only some of them."""

OLD_TTL, NEW_TTL, DELTA = 3_600, 7_200, 5
WITNESS = "witness"


@dataclass(frozen=True)
class Key:
    value: str
    ends: str = "never"
    """Or what deletes it: `old ttl`, `new ttl`, `old lease` or `new lease`."""
    rewritten: bool = False
    """Whether it has a new revision."""


@dataclass(frozen=True)
class State:
    key: Key | None
    witness: Key | None = Key(WITNESS)
    """A key on another shard, which only a transaction across shards deletes."""
    appended: Key | None = None
    has_lease: bool = True
    """Whether the old lease exists, in a keyspace that has leases."""


FALSE_CONDITIONS = [
    Rule("It never holds", guard="wrong-revision wrong-value"),
    Rule("The key exists", guard="absent", state="not absent"),
    Rule("The key is absent", guard="present", state="absent"),
    Rule("An absent key has no value", guard="value", state="absent"),
]


def old_value(cell: Cell) -> str:
    """A large value has a row of its own, and a large write has limits of its own."""
    return "o" * 70_000 if cell.state == "large" else "7"


def new_value(cell: Cell) -> str:
    return "n" * 70_000 if cell.state == "large" else "8"


def before(cell: Cell) -> State:
    ends = {"ttl": "old ttl", "leased": "old lease", "locked": "old lease"}.get(cell.state, "never")
    return State(None if cell.state == "absent" else Key(old_value(cell), ends))


def ends_after(cell: Cell, old: str) -> str:
    """See docs/expiry.md and docs/leases.md."""
    match cell.expiry, cell.operation:
        case "ttl", _:
            return "new ttl"
        case "lease", _:
            return "new lease"
        case "keep-or-ttl", _:
            return "new ttl" if old == "never" else old
        case ("keep", _) | (_, "increment"):
            return old
        case _, "expire" if old == "old lease":
            return old
    return "never"


def may_answer_early(cell: Cell) -> bool:
    """See "Level `leader`" in docs/guarantees.md."""
    is_plain = cell.guard == cell.retry == "none" and cell.expiry != "lease"
    is_allowed = cell.ack == "leader" and cell.keyspace not in ("strict", "etcd")
    return cell.operation in ("put", "delete", "delete-prefix") and is_plain and is_allowed


def expected(cell: Cell) -> tuple[Response, State]:
    response, state = effect(cell, before(cell))
    if cell.operation in WRITES.split():
        if may_answer_early(cell):
            response = {"applied": True}
        elif cell.ack != "all" and cell.keyspace != "strict":
            response["ack"] = "quorum"
        else:
            # Across shards, the other voters confirm only what was written.
            is_unconfirmed = cell.api == "cross-txn" and not response["applied"]
            response["ack"] = "quorum" if is_unconfirmed else "all"
        if cell.api == "cross-txn" and response["applied"]:
            state = replace(state, witness=None)
    return response, state


def effect(cell: Cell, state: State) -> tuple[Response, State]:
    key = state.key
    found, value, ends = key is not None, key and key.value, key.ends if key else "never"
    if any(rule.matches(cell) for rule in FALSE_CONDITIONS):
        return {"applied": False, "changed": False}, state
    # Some APIs do not tell a false condition from an absent key, and report `changed`.
    done: Response = {"applied": True, "found": found, "changed": found}
    written = Key(new_value(cell), ends_after(cell, ends), rewritten=True)
    number = int(old_value(cell)) if cell.state not in ("absent", "large") else 0
    match cell.operation:
        case "get":
            return {"value": value}, state
        case "multi-get":
            return {"values": [value, WITNESS]}, state
        case "scan" | "stream-scan":
            return {"values": [value] if found else []}, state
        case "put" | "cas":
            return done, replace(state, key=written)
        case "increment":
            written = replace(written, value=str(number + DELTA))
            return done | {"number": number + DELTA}, replace(state, key=written)
        case "expire":
            if key and written.ends != ends:
                state = replace(state, key=replace(written, value=key.value))
            return done, state
        case "delete":
            return done, replace(state, key=None)
        case "delete-prefix":
            return {"applied": True, "deleted": int(found)}, replace(state, key=None)
        case "append":
            appended = Key(written.value, ends_after(cell, "never"))
            return {"applied": True}, replace(state, appended=appended)
        case "renew":
            # To other users, a lease looks ended.
            return {"applied": cell.user != "other"}, state
        case "revoke":
            key = None if ends == "old lease" else key
            return {"applied": True}, replace(state, key=key, has_lease=False)
        case "lock":
            return {"applied": not found}, state
        case "unlock":
            return {"applied": True}, replace(state, key=None)
        case "crdt-add":
            return {"applied": True}, replace(state, key=Key(str(number + DELTA)))
        case "crdt-read":
            return {"number": number}, state
    raise NotImplementedError(f"the model lacks {cell.operation}")
