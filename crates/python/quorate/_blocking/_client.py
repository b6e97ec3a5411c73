# Generated from aio/_client.py by tools/unasync.py. Do not edit.
"""The client of a keyspace."""

import inspect
from collections.abc import Callable, Iterable, Mapping
from types import EllipsisType
from typing import Literal, Self, TypeVar

from .. import txn
from .._cleanup import leave_running
from .._errors import FewerCopies, LockTimeout, NotApplied, OutcomeUnknown, translated
from .._handles import Connection, Handle
from .._native import Client as NativeClient
from .._types import Ack, Consistency, Data, Duration, Entry, Holder, LeaseOrId, PutResult, lease_id
from ._bulk import PART_KEYS, Series, encoded, parts
from ._copy import LocalCopy
from ._crdt import Crdt
from ._driver import run
from ._leases import Lease, Lock, LockLease
from ._streams import Stream, Watch
from ._transaction import Transaction

T = TypeVar("T")
Key = TypeVar("Key", bound=str | bytes)


class Client:
    """A client from `connect`, which any number of threads and tasks can share.

    A request is retried until its `timeout`, by default the client's, and a write is applied at
    most once. A write that is interrupted or cancelled may still be applied. After a fork, the
    client connects again at its first use.

    Options of reads:
        consistency: The read level, by default the client's.
        max_staleness: Selects a bounded read of data that is at most this old.
        at: Selects a snapshot read at this `cut`.

    Options of writes:
        ttl: Deletes the key after this time, from 1 s to 10 years.
        keep_ttl: Keeps the key's TTL or lease. `ttl` then applies only if it has neither.
        lease: Deletes the key when this lease ends.
        guard: Raises Fenced unless this lock is still held.
        ack: The replicas that must have the write before it returns; see `flush`.
    """

    def __init__(self, connection: Connection, handle: Handle[NativeClient]) -> None:
        self._connection, self._handle = connection, handle

    @property
    def _native(self) -> NativeClient:
        return self._handle.get()

    def close(self) -> None:
        """Ends the connections, requests, watches and lease renewals of all its keyspaces.

        A lock that is still in use is not revoked. It ends with its block, or expires.
        """
        self._connection.latest().close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def keyspace(self, name: str) -> "Client":
        """Returns a client for another keyspace. They share connections, and close together."""
        return Client(self._connection, self._connection.derive(lambda it: it.keyspace(name)))

    def create_keyspace(
        self,
        name: str,
        *,
        partition: Literal["hash", "range", "round-robin"] = "hash",
        shards: int | None = None,
        split_at: Iterable[Data] = (),
        replicas: int | None = None,
        retention: Duration | None = None,
        type: str | None = None,
        serve_unconfirmed: bool | None = None,
        exist_ok: bool = False,
    ) -> bool:
        """Creates a keyspace like `kvctl keyspace create`. `shards` also stands for `--lanes`.

        With `exist_ok`, it returns False if the name is taken, whatever that keyspace's settings.
        """
        if isinstance(split_at, str | bytes):
            raise TypeError("split_at takes a list of keys, not one key")
        layout = partition, shards, list(split_at)
        options = replicas, retention, type, serve_unconfirmed
        return run(self._native.create_keyspace(name, layout, options, exist_ok))

    def drop_keyspace(self, name: str, *, missing_ok: bool = False) -> bool:
        """Deletes a keyspace and its data. With `missing_ok`, returns False if there is none."""
        return run(self._native.drop_keyspace(name, missing_ok))

    def crdt(self, name: str, *, causal: bool = False) -> Crdt:
        """Returns a CRDT keyspace.

        A `causal` handle sees its own updates and earlier reads even after a failover, and fails
        if no reachable replica has them.
        """
        return Crdt(self._connection.derive(lambda it: it.crdt(name, causal)))

    def set_token(self, token: str) -> None:
        """Authenticates later requests with this API token or JWT."""
        with translated():
            self._native.set_token(token)

    def session_token(self) -> bytes:
        """Returns a summary of what this client has seen. It is not a credential."""
        with translated():
            return self._native.session_token()

    def absorb_session_token(self, token: bytes) -> None:
        """Makes "session" reads at least as recent as another client's `session_token`."""
        with translated():
            self._native.absorb_session_token(token)

    def get(
        self,
        key: Data,
        *,
        consistency: Consistency | None = None,
        max_staleness: Duration | None = None,
        at: int | None = None,
        timeout: Duration | None = None,
    ) -> bytes | None:
        """Returns the value of a key, or None if it is absent."""
        row = run(self._native.get(key, (consistency, max_staleness, at, timeout)))
        return None if row is None else row[1]

    def get_entry(
        self,
        key: Data,
        *,
        consistency: Consistency | None = None,
        max_staleness: Duration | None = None,
        at: int | None = None,
        timeout: Duration | None = None,
    ) -> Entry | None:
        """Like `get`, with the key's revision and other metadata."""
        row = run(self._native.get(key, (consistency, max_staleness, at, timeout)))
        return None if row is None else Entry(*row)

    def get_many(
        self,
        keys: Iterable[Data],
        *,
        consistency: Consistency | None = None,
        max_staleness: Duration | None = None,
        at: int | None = None,
        timeout: Duration | None = None,
    ) -> list[bytes | None]:
        """Returns the value of each key, in order. Only a snapshot read is atomic across shards."""
        if isinstance(keys, str | bytes):
            raise TypeError("expected a list of keys, not one key")
        read = consistency, max_staleness, at, timeout
        return run(self._native.get_many(list(keys), read))

    def scan(
        self,
        prefix: Data | None = None,
        *,
        start: Data | None = None,
        end: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
        consistency: Consistency | None = None,
        max_staleness: Duration | None = None,
        at: int | None = None,
        timeout: Duration | None = None,
    ) -> Stream[Entry]:
        """Iterates in byte order over a prefix, or from `start` up to but excluding `end`.

        With a prefix, `start` and `end` are keys that begin with it.
        The timeout applies to each response. Unless it is a snapshot read, later rows may be newer.
        """
        read = consistency, max_staleness, at, timeout
        cursor = self._native.scan((prefix, start, end), limit, reverse, False, read)
        return Stream(cursor, lambda row: Entry(*row))

    def keys(
        self,
        prefix: Data | None = None,
        *,
        start: Data | None = None,
        end: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
        consistency: Consistency | None = None,
        max_staleness: Duration | None = None,
        at: int | None = None,
        timeout: Duration | None = None,
    ) -> Stream[bytes]:
        """Like `scan`, but transfers only the keys."""
        read = consistency, max_staleness, at, timeout
        cursor = self._native.scan((prefix, start, end), limit, reverse, True, read)
        return Stream(cursor, lambda row: row[0])

    def count(
        self,
        prefix: Data | None = None,
        *,
        start: Data | None = None,
        end: Data | None = None,
        consistency: Consistency | None = None,
        max_staleness: Duration | None = None,
        at: int | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Returns the number of keys that `scan` would yield."""
        read = consistency, max_staleness, at, timeout
        return run(self._native.count((prefix, start, end), read))

    def cut(self, *, strict: bool = False, timeout: Duration | None = None) -> int:
        """Returns a log time `at` which all shards can be read, and `after` which they are watched.

        A `strict` cut is the state at one real instant, and briefly delays writers.
        """
        return run(self._native.cut(strict, timeout))

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        lease: LeaseOrId | None = None,
        if_absent: bool = False,
        if_present: bool = False,
        if_revision: int | EllipsisType = ...,
        if_value: Data | EllipsisType = ...,
        guard: Lock | None = None,
        ack: Ack | None = None,
        timeout: Duration | None = None,
    ) -> PutResult:
        """Writes a key. The result is false if its one condition fails.

        Without keep_ttl, it replaces or removes the key's TTL or lease.
        """
        condition = _condition(if_absent, if_revision, if_value, if_present)
        write = guard._native if guard else None, ack, timeout
        call = self._native.put(key, value, (ttl, keep_ttl, lease_id(lease)), condition, write)
        return PutResult(*run(call))

    def delete(
        self,
        key: Data,
        *,
        if_revision: int | EllipsisType = ...,
        if_value: Data | EllipsisType = ...,
        guard: Lock | None = None,
        ack: Ack | None = None,
        timeout: Duration | None = None,
    ) -> bool:
        """Deletes a key. Returns False if it was absent, or the condition failed.

        With ack="leader" and no condition, the result is not yet known, and means nothing.
        """
        write = guard._native if guard else None, ack, timeout
        return run(self._native.delete(key, _condition(False, if_revision, if_value), write))

    def put_many(
        self,
        items: Mapping[Key, Data] | Iterable[tuple[Data, Data]],
        *,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        lease: LeaseOrId | None = None,
        guard: Lock | None = None,
        ack: Ack | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """Writes any number of keys, in transactions of up to 1,000 keys or 512 KiB.

        The timeout applies to each transaction. Any failure after the first, even a bad item or an
        exception from `items`, raises OutcomeUnknown from that cause. The call can be repeated.
        """
        with self._series(guard, ack, timeout) as series:
            for part in parts(items.items() if isinstance(items, Mapping) else items):
                series.commit(
                    [txn.put(*it, ttl=ttl, keep_ttl=keep_ttl, lease=lease) for it in part.items()]
                )

    def delete_prefix(
        self,
        prefix: Data,
        *,
        guard: Lock | None = None,
        ack: Ack | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Deletes any number of keys, in transactions like `put_many`, and returns their number.

        An empty prefix deletes every key. Keys that are written meanwhile may remain.
        """
        prefix, start, deleted = encoded(prefix), None, 0
        with self._series(guard, ack, timeout) as series:
            while True:
                page = self.keys(
                    prefix,
                    start=start,
                    limit=PART_KEYS,
                    consistency="linearizable",
                    timeout=timeout,
                )
                if keys := [key for key in page]:
                    deleted += sum(series.commit([txn.delete(key) for key in keys]))
                if len(keys) < PART_KEYS:
                    return deleted
                start = keys[-1]

    def _series(self, guard: Lock | None, ack: Ack | None, timeout: Duration | None) -> Series:
        return Series(lambda steps: self.commit(then=steps, guard=guard, ack=ack, timeout=timeout))

    def increment(
        self,
        key: Data,
        by: int = 1,
        *,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        lease: LeaseOrId | None = None,
        guard: Lock | None = None,
        ack: Ack | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Adds to a 64-bit decimal integer, which starts at 0, and returns the sum."""
        write = guard._native if guard else None, ack, timeout
        return run(self._native.increment(key, by, (ttl, keep_ttl, lease_id(lease)), write))

    def expire(
        self,
        key: Data,
        ttl: Duration | None,
        *,
        keep_ttl: bool = False,
        if_revision: int | EllipsisType = ...,
        if_value: Data | EllipsisType = ...,
        guard: Lock | None = None,
        ack: Ack | None = None,
        timeout: Duration | None = None,
    ) -> bool:
        """Gives a key a TTL in place of any TTL or lease. None removes its TTL, but not a lease.

        Returns False if the key is absent, or the condition failed.
        """
        condition = _condition(False, if_revision, if_value)
        write = guard._native if guard else None, ack, timeout
        return run(self._native.expire(key, ttl, keep_ttl, condition, write))

    def append(
        self,
        value: Data,
        *,
        ttl: Duration | None = None,
        ack: Ack | None = None,
        timeout: Duration | None = None,
    ) -> bytes:
        """Stores a value in a round-robin keyspace, and returns its new key."""
        return run(self._native.append(value, ttl, (None, ack, timeout)))

    def flush(self) -> bool:
        """Waits for earlier writes with ack="leader". Returns False if any may have been lost.

        After OutcomeUnknown or a cancellation, the next flush covers the same writes. A loss may be
        reported only once for all keyspaces, so flush from one thread or task.
        """
        try:
            committed = run(self._native.flush())
        except NotApplied as cause:
            # That describes this request, and says nothing about the writes.
            error = OutcomeUnknown(f"the writes are not confirmed: {cause}")
            error.reason, error.request_id = cause.reason, cause.request_id
            raise error from cause
        return not self._native.take_loss() and committed

    def resolve(self, error: OutcomeUnknown) -> bool:
        """Returns whether the write that raised `error` was applied. If not, it never will be.

        For `commit`, it returns whether `then` was applied. It raises OutcomeUnknown while the
        outage lasts, once the write's client session has expired, and for a write without one.
        """
        if error._ticket is None:
            if isinstance(error, FewerCopies):
                return True
            raise error
        try:
            return run(self._native.resolve(*error._ticket))
        except NotApplied as cause:
            # That describes this request, and says nothing about the write.
            raise error from cause

    def commit(
        self,
        *,
        when: Iterable[txn.Compare] = (),
        then: Iterable[txn.Operation] = (),
        otherwise: Iterable[txn.Operation] = (),
        guard: Lock | None = None,
        ack: Ack | None = None,
        timeout: Duration | None = None,
    ) -> txn.Result:
        """Atomically runs `then` if all compares hold, or else `otherwise`; see `quorate.txn`."""
        compares, yes, no = list(when), list(then), list(otherwise)
        if not all(isinstance(compare, txn.Compare) for compare in compares):
            raise TypeError("when takes compares from quorate.txn")
        if not all(isinstance(operation, txn.Operation) for operation in yes + no):
            raise TypeError("then and otherwise take operations from quorate.txn")
        call = self._native.commit(
            [compare._native for compare in compares],
            [operation._native for operation in yes],
            [operation._native for operation in no],
            (guard._native if guard else None, ack, timeout),
        )
        succeeded, results, log_time = run(call)
        steps = zip(yes if succeeded else no, results, strict=True)
        return txn.Result(succeeded, [step._decode(result) for step, result in steps], log_time)

    def transact(
        self,
        function: Callable[[Transaction], T],
        *,
        guard: Lock | None = None,
        ack: Ack | None = None,
        timeout: Duration | None = None,
    ) -> T:
        """Runs `function` as a serializable transaction, and returns its result.

        It runs again if anything that it read has changed, so it should have no other effects. An
        exception discards its writes, and propagates unless it may stem from such a change. The
        timeout covers all runs.
        """
        write = guard._native if guard else None, ack, timeout
        attempt = run(self._native.begin(write))
        while True:
            try:
                result = function(Transaction(attempt))
                if inspect.iscoroutine(result):
                    result.close()
                    raise TypeError("the function returned a coroutine, which would never run")
            except OutcomeUnknown:
                # It stems from a write outside the transaction, which another run would repeat.
                raise
            except Exception:
                if (retry := run(attempt.finish(False))) is None:
                    raise
            else:
                if (retry := run(attempt.finish(True))) is None:
                    return result
            attempt = retry

    def watch(
        self,
        prefix: Data | None = None,
        *,
        start: Data | None = None,
        end: Data | None = None,
        key: Data | None = None,
        after: int | None = None,
        resume: bytes | None = None,
        until: int | None = None,
        previous: bool = False,
        ordered: bool = False,
        progress_interval: Duration | None = None,
        give_up_after: Duration | None = None,
    ) -> Watch:
        """Starts to watch a prefix, a range or one `key`, by default from now.

        Args:
            after: Starts after this cut or log time.
            resume: Continues at the `resume_token` of an earlier watch of the same keys.
            until: Ends the watch at this log time.
            previous: Includes the previous value in each event.
            ordered: Orders all events by time, not only those of each key. This adds latency.
            progress_interval: Advances `progress` this often without writes; at least 1 s.
            give_up_after: Raises Unavailable if an interrupted watch cannot resume in this time.
        """
        keys, position = (prefix, start, end), (after, resume, until)
        times = progress_interval, give_up_after
        call = self._native.watch(key, keys, position, previous, ordered, times)
        return Watch(*run(call))

    def local_copy(self, prefix: Data) -> LocalCopy:
        """Reads a prefix into memory, and keeps it current until the copy is closed or dropped."""
        return LocalCopy(run(self._native.local_copy((prefix, None, None))))

    def lease(self, ttl: Duration = 10) -> Lease:
        """Creates a lease. If this process dies, the lease and its keys expire after `ttl`."""
        return Lease(run(self._native.lease(ttl, False)))

    def lock(
        self,
        name: Data,
        *,
        ttl: Duration = 10,
        timeout: Duration | None = None,
        raise_if_lost: bool = False,
    ) -> Lock:
        """Waits for the lock with the key `name`, which is not reentrant.

        Args:
            ttl: How long the lock outlasts a holder that has died.
            timeout: Raises LockTimeout after this time, which may be 0. By default, it never does.
            raise_if_lost: Raises LockLost at the end of a `with` block that has lost the lock.
        """
        return self.campaign(name, b"", ttl=ttl, timeout=timeout, raise_if_lost=raise_if_lost)

    def campaign(
        self,
        name: Data,
        value: Data,
        *,
        ttl: Duration = 10,
        timeout: Duration | None = None,
        raise_if_lost: bool = False,
    ) -> Lock:
        """Waits to win an election, which is a `lock` with a value for `holder` and `observe`."""
        lease = run(self._native.lease(ttl, True))
        try:
            lock = run(lease.acquire(name, value, timeout))
            if lock is None:
                raise LockTimeout(f"the lock {name!r} has another holder")
            return Lock(lock, LockLease(lease, name), raise_if_lost)
        except BaseException:
            # An abandoned attempt could still win. Waiting for this would delay a cancellation.
            leave_running(lease.revoke())
            raise

    def holder(self, name: Data) -> Holder | None:
        """Returns the holder of a lock or the leader of an election, if there is one."""
        return _holder(run(self._native.holder(name)))

    def observe(self, name: Data) -> Stream[Holder | None]:
        """Yields the `holder` now and after each change. It may skip brief states."""
        return Stream(self._native.observe(name), _holder)


def _condition(
    absent: bool, revision: int | EllipsisType, value: Data | EllipsisType, present: bool = False
) -> tuple[bool, bool, int | None, Data | None]:
    # Otherwise `if_value=db.get(key)` would be no condition at all for an absent key.
    if revision is None or value is None:
        raise TypeError("if_revision and if_value cannot be None; an absent key has revision 0")
    return absent, present, None if revision is ... else revision, None if value is ... else value


def _holder(row: tuple[bytes, int, int] | None) -> Holder | None:
    return None if row is None else Holder(*row)
