# Generated from aio/_bulk.py by tools/unasync.py. Do not edit.
"""Writes of any size, as a series of transactions."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Self

from .._errors import Error, Invalid, OutcomeUnknown
from .._types import Data
from ..txn import Operation, Result

# Well below the limits of a transaction, so that one holds up other writers only briefly.
PART_KEYS = 1_000
PART_BYTES = 512 << 10


def encoded(data: Data) -> bytes:
    if not isinstance(data, str | bytes | bytearray):
        raise TypeError(f"expected str or bytes, not {type(data).__name__}")
    return data.encode() if isinstance(data, str) else bytes(data)


def parts(items: Iterable[tuple[Data, Data]]) -> Iterator[dict[bytes, bytes]]:
    part: dict[bytes, bytes] = {}
    size = 0
    for item in items:
        key, value = map(encoded, item)
        if part and (len(part) == PART_KEYS or size + len(key) + len(value) > PART_BYTES):
            yield part
            part, size = {}, 0
        part[key] = value
        size += len(key) + len(value)
    if part:
        yield part


class Series:
    """Several transactions. Once one is applied, no error may claim that nothing changed."""

    def __init__(self, commit: Callable[[list[Operation]], Result]) -> None:
        self._commit, self._applied = commit, 0

    def commit(self, operations: list[Operation]) -> list[Any]:
        try:
            result = self._commit(operations)
        except Invalid as error:
            # The values that a transaction replaces count too, and only the cluster knows them.
            if error.reason != "TOO_LARGE" or len(operations) == 1:
                raise
            half = len(operations) // 2
            return self.commit(operations[:half]) + self.commit(operations[half:])
        self._applied += len(operations)
        return result.results

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, cause: BaseException | None, traceback: object) -> None:
        if cause is None or not (self._applied or isinstance(cause, OutcomeUnknown)):
            return
        progress = f"stopped after at least {self._applied} keys"
        if not isinstance(cause, Exception):
            # A cancellation or Ctrl-C must keep its type.
            cause.add_note(progress)
            return
        # It has no ticket, because resolving the last transaction says nothing about the series.
        if isinstance(cause, Error):
            error = OutcomeUnknown(f"{progress}: {cause}")
            error.reason, error.request_id = cause.reason, cause.request_id
        else:
            error = OutcomeUnknown(f"{progress}: {type(cause).__name__}: {cause}")
            error.reason = "PARTIAL_WRITE"
        raise error from cause
