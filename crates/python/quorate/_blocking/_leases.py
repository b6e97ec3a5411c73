# Generated from aio/_leases.py by tools/unasync.py. Do not edit.
"""Leases and locks."""

import sys
from contextlib import suppress
from typing import Self

from .. import _native
from .._cleanup import leave_running
from .._errors import Closed, Error, LockLost
from .._log import logger
from .._types import Data, Duration
from ._driver import run

# How long the end of a block waits to learn whether it still had its lock.
_CHECK_SECONDS = 1


class Lease:
    """A lease that is renewed in the background, even while Python is busy.

    Leaving its `with` block revokes it. If that fails, or if this object is dropped or its client
    closed, it expires after its TTL.
    """

    def __init__(self, native: _native.Lease) -> None:
        self._native, self._revoked = native, False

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

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until it is lost. Returns False if the timeout passes first."""
        return run(self._native.wait_lost(timeout))

    def revoke(self) -> None:
        """Ends the lease and deletes its keys. Renewals stop even if this fails."""
        self._revoked, call = True, self._native.revoke()
        try:
            run(call)
        except BaseException as error:
            if not isinstance(error, Error):
                leave_running(call)
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        # An error from here would be mistaken for the outcome of a write in the block.
        try:
            self.revoke()
        except Closed:
            pass
        except Error as error:
            logger.warning("lease %d is left to expire: %s", self.id, error)


class LockLease(Lease):
    """The lease of one lock. It is lost with the lock, and is then no longer renewed."""

    def __init__(self, native: _native.Lease, name: Data) -> None:
        super().__init__(native)
        self._name = name

    def __del__(self) -> None:
        if not (self._revoked or sys.is_finalizing() or self.lost):
            message = "the lock %r was dropped while held, and will expire; keep it, or use `with`"
            logger.warning(message, self._name)


class Lock:
    """A lock that has been acquired, or an election that has been won.

    Leaving its `with` block releases it, even if the client has been closed. An outage or a pause
    can end it earlier, which does not interrupt the block, and is logged at the block's end: pass
    it as the `guard` of each write that depends on it. If this object is dropped, the lock expires.
    """

    def __init__(self, native: _native.Lock, lease: LockLease, raise_if_lost: bool) -> None:
        self._native, self._lease = native, lease
        self._raise_if_lost, self._used = raise_if_lost, False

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
        """Whether it may have ended, which shows within its TTL. Sends no request."""
        return self._lease.lost

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until its lease is lost or anyone frees it. Returns False after the timeout."""
        return run(self._native.wait_lost(timeout))

    def proclaim(self, value: Data) -> None:
        """Replaces the value that observers see."""
        run(self._native.proclaim(value))

    def release(self) -> None:
        """Revokes its lease, and frees the lock unless its key now has another fence."""
        self._used = True
        self._lease.revoke()

    def __enter__(self) -> Self:
        # Unlike with threading.Lock, entering acquires nothing, so reuse would exclude nobody.
        if self._used:
            raise RuntimeError("a Lock is one acquisition; call lock() for each `with` block")
        self._used = True
        return self

    def __exit__(self, *exception: object) -> None:
        try:
            if (loss := self._loss()) is not None:
                logger.warning("%s", loss)
        finally:
            self._lease.__exit__(*exception)
        if loss is not None and self._raise_if_lost and not any(exception[:1]):
            raise LockLost(loss)

    def _loss(self) -> str | None:
        """Describes how the lock was lost, unless it is still held or its holder has ended it."""
        if self._lease._revoked:
            return None
        if not self.lost:
            with suppress(Error):
                run(self._native.check(_CHECK_SECONDS))
        cause = self._lease._native.loss()
        return cause and f"the lock {self._lease._name!r} was lost before its block ended: {cause}"
