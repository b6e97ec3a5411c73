"""Leases and locks."""

import logging
from typing import Self

from .. import _native
from .._errors import Closed, Error
from .._types import Data, Duration
from ._driver import run

_log = logging.getLogger("quorate")


class Lease:
    """A lease that is renewed in the background, even while Python is busy.

    Leaving its `with` block revokes it. If that fails, or if this object is dropped or its client
    closed, it expires after its TTL.
    """

    def __init__(self, native: _native.Lease) -> None:
        self._native = native

    @property
    def id(self) -> int:
        """The id, which other clients can pass as `lease`."""
        return self._native.id()

    @property
    def remaining(self) -> float:
        """The seconds until it is lost if no further renewal succeeds."""
        return self._native.remaining()

    @property
    def lost(self) -> bool:
        """Whether it has ended or may soon expire. This is permanent; revoke it and get another."""
        return self.remaining == 0

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until it is lost. Returns False if the timeout passes first."""
        return await run(self._native.wait_lost(timeout))

    async def revoke(self) -> None:
        """Ends the lease and deletes its keys. Renewals stop even if this fails."""
        await run(self._native.revoke())

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        # An error from here would be mistaken for the outcome of a write in the block.
        try:
            await self.revoke()
        except Closed:
            pass
        except Error as error:
            _log.warning("lease %d is left to expire: %s", self.id, error)


class Lock:
    """A lock that has been acquired, or an election that has been won.

    Leaving its `with` block releases it. An outage or a pause can end it earlier, which does not
    interrupt the block: pass it as the `guard` of each write that depends on it.
    """

    def __init__(self, native: _native.Lock, lease: Lease) -> None:
        self._native, self._lease = native, lease
        self._used = self._freed = False

    @property
    def fence(self) -> int:
        """A number greater than that of every earlier holder."""
        return self._native.fence()

    @property
    def lease(self) -> Lease:
        """The lock's own lease, whose keys are deleted when the lock is released."""
        return self._lease

    @property
    def lost(self) -> bool:
        """Whether its lease is lost, or `wait_lost` has returned True. Sends no request."""
        return self._freed or self._lease.lost

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until its lease is lost or anyone frees it. Returns False after the timeout."""
        if await run(self._native.wait_lost(timeout)):
            self._freed = True
        return self._freed

    async def proclaim(self, value: Data) -> None:
        """Replaces the value that observers see."""
        await run(self._native.proclaim(value))

    async def release(self) -> None:
        """Frees the lock by revoking its lease."""
        self._used = True
        await self._lease.revoke()

    async def __aenter__(self) -> Self:
        # Unlike with threading.Lock, entering acquires nothing, so reuse would exclude nobody.
        if self._used:
            raise RuntimeError("a Lock is one acquisition; call lock() for each `with` block")
        self._used = True
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self._lease.__aexit__(*exception)
