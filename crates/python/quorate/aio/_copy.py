"""A local copy of a prefix."""

from collections.abc import Iterator
from typing import Self

from .. import _native
from .._errors import translated
from .._types import Data, Duration
from ._driver import run


class LocalCopy:
    """The keys of a prefix, which a watch keeps current in the background. Reads send no request.

    It never shows part of a transaction. It keeps its content during an outage, and catches up
    afterwards. If it cannot, as after the loss of a permission or a switchover, its reads raise.
    """

    def __init__(self, native: _native.LocalCopy) -> None:
        self._native = native

    def get(self, key: Data, default: bytes | None = None) -> bytes | None:
        """Returns the value of a key, which includes the prefix."""
        with translated():
            value = self._native.get(key)
        return default if value is None else value

    def snapshot(self) -> dict[bytes, bytes]:
        """Returns all keys and values as of one time, in byte order."""
        with translated():
            return self._native.rows()

    def __getitem__(self, key: Data) -> bytes:
        if (value := self.get(key)) is None:
            raise KeyError(key)
        return value

    def __contains__(self, key: Data) -> bool:
        return self.get(key) is not None

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.snapshot())

    def __len__(self) -> int:
        with translated():
            return self._native.count()

    @property
    def stale(self) -> bool:
        """Whether it has ended, or some shard has not confirmed its content for about 7 seconds."""
        return self._native.is_stale()

    @property
    def version(self) -> int:
        """A number that grows with each change of the content."""
        with translated():
            return self._native.version()

    async def wait_changed(self, version: int, timeout: Duration | None = None) -> bool:
        """Waits until the copy has another `version`. Returns False if the timeout passes first."""
        return await run(self._native.changed(version, timeout))

    async def close(self) -> None:
        """Ends the watch. Later reads raise Closed."""
        self._native.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()
