"""Compares and operations for one-shot transactions.

A transfer that takes place only if Alice can afford it::

    db.commit(
        when=[txn.number("alice") >= 30],
        then=[txn.increment("alice", -30), txn.increment("bob", 30)],
    )
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from operator import itemgetter
from typing import Any, Final, Generic, NoReturn, TypeVar

from . import _native
from ._types import Data, Duration, Entry, LeaseOrId, lease_id

__all__ = [
    "OMITTED",
    "Compare",
    "Operation",
    "Quantity",
    "Result",
    "absent",
    "count",
    "delete",
    "delete_range",
    "exists",
    "expire",
    "get",
    "increment",
    "number",
    "put",
    "revision",
    "scan",
    "value",
]

_T = TypeVar("_T")


class _Omitted(Enum):
    OMITTED = "omitted"


OMITTED: Final = _Omitted.OMITTED
"""Replaces the result of a read if the first response was lost, or the node is short of memory.
A transaction that cannot write always returns its values."""


@dataclass(slots=True)
class Result:
    """The result of `Client.commit`. It is true if all compares held."""

    succeeded: bool
    results: list[Any]
    """One for each operation of the branch that ran."""
    log_time: int

    def __bool__(self) -> bool:
        return self.succeeded


class Compare:
    """A condition on the state before the transaction."""

    def __init__(self, native: _native.Compare) -> None:
        self._native = native

    def __bool__(self) -> NoReturn:
        # `a and b` or `1 < a < 3` would silently drop a compare.
        raise TypeError("a compare has no truth value; list each one in `when`")


class Quantity(Generic[_T]):
    """Something stored, which a comparison operator turns into a Compare."""

    def __init__(
        self, subject: Data | tuple[Data | None, Data | None, Data | None], name: str
    ) -> None:
        self._subject, self._name = subject, name

    def _compare(self, relation: str, operand: _T) -> Compare:
        return Compare(_native.Compare(self._subject, self._name, relation, operand))

    def __eq__(self, operand: _T) -> Compare:  # type: ignore[override]
        return self._compare("==", operand)

    def __ne__(self, operand: _T) -> Compare:  # type: ignore[override]
        return self._compare("!=", operand)

    def __lt__(self, operand: _T) -> Compare:
        return self._compare("<", operand)

    def __le__(self, operand: _T) -> Compare:
        return self._compare("<=", operand)

    def __gt__(self, operand: _T) -> Compare:
        return self._compare(">", operand)

    def __ge__(self, operand: _T) -> Compare:
        return self._compare(">=", operand)


def value(key: Data) -> Quantity[Data]:
    """The value, in byte order. Every comparison is false for an absent key."""
    return Quantity(key, "value")


def number(key: Data) -> Quantity[int]:
    """The value as a decimal integer, or 0 if absent. For other values, comparisons are false."""
    return Quantity(key, "number")


def revision(key: Data) -> Quantity[int]:
    """The revision, or 0 for an absent key."""
    return Quantity(key, "revision")


def count(
    prefix: Data | None = None, *, start: Data | None = None, end: Data | None = None
) -> Quantity[int]:
    """The number of keys with a prefix, or in a range."""
    return Quantity((prefix, start, end), "count")


def exists(key: Data) -> Compare:
    """Holds if the key is present."""
    return Quantity[int](key, "present") == 1


def absent(key: Data) -> Compare:
    """Holds if the key is absent."""
    return Quantity[int](key, "present") == 0


class Operation:
    """A step of a branch. It sees the writes of earlier steps."""

    def __init__(
        self, native: _native.Operation, decode: Callable[[dict[str, Any]], object]
    ) -> None:
        self._native, self._decode = native, decode


def get(key: Data) -> Operation:
    """Reads a key. The result is its value, None or OMITTED."""

    def decode(result: dict[str, Any]) -> object:
        if not result["found"]:
            return None
        return OMITTED if result["omitted"] else result["value"]

    return Operation(_native.Operation.get(key), decode)


def scan(
    prefix: Data | None = None,
    *,
    start: Data | None = None,
    end: Data | None = None,
    limit: int | None = None,
    reverse: bool = False,
) -> Operation:
    """Reads a prefix or range. The result is a list of Entry, or OMITTED."""
    return Operation(
        _native.Operation.scan((prefix, start, end), limit, reverse),
        lambda result: OMITTED if result["omitted"] else [Entry(*row) for row in result["rows"]],
    )


def put(
    key: Data,
    value: Data,
    *,
    ttl: Duration | None = None,
    keep_ttl: bool = False,
    lease: LeaseOrId | None = None,
) -> Operation:
    """Writes a key. The result is None."""
    native = _native.Operation.put(key, value, (ttl, keep_ttl, lease_id(lease)))
    return Operation(native, lambda _: None)


def increment(
    key: Data,
    by: int = 1,
    *,
    ttl: Duration | None = None,
    keep_ttl: bool = False,
    lease: LeaseOrId | None = None,
) -> Operation:
    """Adds to a decimal integer. The result is the sum."""
    native = _native.Operation.increment(key, by, (ttl, keep_ttl, lease_id(lease)))
    return Operation(native, itemgetter("number"))


def expire(key: Data, ttl: Duration | None, *, keep_ttl: bool = False) -> Operation:
    """Sets or removes a TTL, like `Client.expire`. The result is whether the key is present."""
    return Operation(_native.Operation.expire(key, ttl, keep_ttl), itemgetter("found"))


def delete(key: Data) -> Operation:
    """Deletes a key. The result is whether it was present."""
    return Operation(_native.Operation.delete(key), itemgetter("found"))


def delete_range(
    prefix: Data | None = None, *, start: Data | None = None, end: Data | None = None
) -> Operation:
    """Deletes a prefix or range. The result is the number of keys deleted."""
    if prefix is None and start is None and end is None:
        raise ValueError('pass prefix, start or end; prefix="" deletes every key')
    return Operation(_native.Operation.delete_range((prefix, start, end)), itemgetter("deleted"))
