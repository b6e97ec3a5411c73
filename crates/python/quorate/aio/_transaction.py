"""Interactive transactions."""

from .. import _native
from .._errors import translated
from .._types import Data, Duration, LeaseOrId, lease_id
from ._driver import run


class Transaction:
    """One run of `Client.transact`. Writes are buffered, and the run's own reads see them."""

    def __init__(self, native: _native.Transaction) -> None:
        self._native = native

    async def get(self, key: Data) -> bytes | None:
        """Returns the value of a key, or None if it is absent."""
        return await run(self._native.get(key))

    async def items(
        self,
        prefix: Data | None = None,
        *,
        start: Data | None = None,
        end: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> list[tuple[bytes, bytes]]:
        """Returns the keys and values of a prefix or range. A new key in it is a conflict too."""
        return await run(self._native.scan((prefix, start, end), limit, reverse))

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        lease: LeaseOrId | None = None,
    ) -> None:
        """Writes a key when the transaction commits."""
        with translated():
            self._native.put(key, value, (ttl, keep_ttl, lease_id(lease)))

    async def expire(self, key: Data, ttl: Duration | None) -> bool:
        """Reads a key, and sets or removes its TTL at the commit. Returns whether it is present."""
        return await run(self._native.expire(key, ttl))

    def delete(self, key: Data) -> None:
        """Deletes a key when the transaction commits."""
        with translated():
            self._native.delete(key)
