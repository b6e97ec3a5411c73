"""Leases, locks and elections."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from cluster import until

import quorate
from quorate import Client, txn


def test_a_lease_is_renewed_and_revoked(db: Client) -> None:
    with db.lease(4) as lease:
        db.put("leased/a", "", lease=lease)
        db.commit(then=[txn.increment("leased/b", lease=lease.id)])
        db.transact(lambda t: t.put("leased/c", "", lease=lease))
        assert not lease.wait_lost(5)
        assert [row.lease_id for row in db.scan("leased/")] == [lease.id] * 3
    assert lease.lost and lease.wait_lost() and db.count("leased/") == 0
    with pytest.raises(quorate.LeaseEnded):
        db.put("leased/a", "", lease=lease)


def test_a_dropped_lease_expires(db: Client) -> None:
    db.put("dropped", "", lease=db.lease(3))
    until(lambda: db.get("dropped") is None)


def test_threads_exclude_each_other(db: Client) -> None:
    def add(_: int) -> None:
        with db.lock("mutex"):
            db.put("sum", str(int(db.get("sum") or 0) + 1))

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(add, range(12)))
    assert db.get("sum") == b"12"


def test_an_election_is_observed_and_fences_writes(db: Client) -> None:
    leaders = db.observe("election")
    assert next(leaders) is None
    with db.campaign("election", "a") as lock:
        assert next(leaders) == quorate.Holder(b"a", lock.fence, lock.lease.id)
        lock.proclaim("b")
        assert (
            next(leaders)
            == db.holder("election")
            == quorate.Holder(b"b", lock.fence, lock.lease.id)
        )
        with pytest.raises(quorate.LockTimeout):
            db.lock("election", timeout=0)
        assert db.put("guarded", "1", guard=lock) and not lock.wait_lost(0.05)
        db.delete("election")
        assert lock.wait_lost() and lock.lost
        writes: list[Callable[..., object]] = [
            partial(db.put, "guarded", "2"),
            partial(db.delete, "guarded"),
            partial(db.increment, "guarded"),
            partial(db.commit, then=[txn.delete("guarded")]),
            partial(db.transact, lambda t: t.delete("guarded")),
        ]
        for write in writes:
            with pytest.raises(quorate.Fenced):
                write(guard=lock)
    with pytest.raises(RuntimeError, match="one acquisition"), lock:
        pass
