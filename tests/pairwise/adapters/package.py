"""The blocking client of the Python package."""

from importlib import import_module
from typing import Any

import model
from cells import WRITES
from fixture import Fixture
from model import Response
from rpc import TIMEOUT, Refused

try:
    quorate: Any = import_module("quorate")
except ModuleNotFoundError:
    quorate = None

# By cell: the client that renews a lock, and the lock.
locks: dict[int, tuple[Any, Any]] = {}


def connect(it: Fixture, token: str | None) -> Any:
    return quorate.connect(it.address("grpc"), keyspace=it.keyspace, token=token, timeout=TIMEOUT)


def take_lock(it: Fixture) -> None:
    """The package has no guard but a lock that it has taken itself."""
    db = connect(it, it.testbed.tokens["root"])
    locks[it.number] = db, db.lock(it.lock, ttl=model.OLD_TTL)


def options(it: Fixture) -> dict[str, Any]:
    cell = it.cell
    named: dict[str, Any] = {"ack": cell.ack} if cell.operation in WRITES.split() else {}
    if condition := it.condition():
        named[f"if_{condition[0]}"] = condition[1]
    named |= {"ttl": it.ttl()} if it.ttl() or cell.operation == "expire" else {}
    named |= {"keep_ttl": True} if it.keeps_ttl() else {}
    named |= {"lease": it.new_lease} if cell.expiry == "lease" else {}
    return named | ({"guard": locks[it.number][1]} if it.number in locks else {})


def call(db: Any, it: Fixture) -> Response:
    key, new, named = it.key, model.new_value(it.cell), options(it)
    match it.cell.operation:
        case "get":
            return {"value": text(db.get(key))}
        case "multi-get":
            return {"values": [text(value) for value in db.get_many([key, it.witness])]}
        case "scan":
            return {"values": [text(entry.value) for entry in db.scan(key)]}
        case "put" | "cas":
            return {"applied": db.put(key, new, **named).applied}
        case "increment":
            return {"number": db.increment(key, model.DELTA, **named)}
        case "expire":
            return {"changed": db.expire(key, **named)}
        case "delete":
            return {"changed": db.delete(key, **named)}
        case "delete-prefix":
            return {"deleted": db.delete_prefix(key, **named)}
        case "append":
            it.appended = text(db.append(new, **named))
            return {"applied": True}
        case "lock":
            try:
                with db.lock(key, timeout=0):
                    return {"applied": True}
            except quorate.LockTimeout:
                return {"applied": False}
        case "crdt-add":
            db.crdt(it.keyspace).increment(key, model.DELTA)
            return {"applied": True}
        case "crdt-read":
            return {"number": db.crdt(it.keyspace).count(key)}
    raise NotImplementedError(it.cell.operation)


def text(value: bytes | None) -> str | None:
    return None if value is None else value.decode()


def send(it: Fixture) -> Response:
    try:
        with connect(it, it.token) as db:
            return call(db, it)
    except quorate.NotApplied as error:
        raise Refused(error.reason, str(error)) from None
    except TypeError as error:
        raise Refused("USAGE", str(error)) from None
    finally:
        if holder := locks.pop(it.number, None):
            holder[0].close()
