"""Setting, keeping and removing TTLs."""

import asyncio
import time
from datetime import timedelta

import pytest
from cluster import Cluster, until

import quorate
import quorate.aio
from quorate import Client, Transaction, txn


def stored(db: Client, key: str) -> tuple[bytes, int | None]:
    """Returns the value, and the time left in whole minutes."""
    entry = db.get_entry(key)
    assert entry
    return entry.value, round((entry.expires_at - time.time()) / 60) if entry.expires_at else None


def test_a_ttl_is_set_kept_and_removed(db: Client) -> None:
    db.put("session/1", "x", ttl=60)
    db.put("session/1", "y", keep_ttl=True)
    assert stored(db, "session/1") == (b"y", 1)
    assert db.expire("session/1", 300)
    assert db.expire("session/1", timedelta(hours=1), keep_ttl=True)
    assert not db.expire("session/1", None, if_value="x")
    assert stored(db, "session/1") == (b"y", 5)
    db.put_many({"session/1": "z", "session/2": "z"}, ttl=600, keep_ttl=True)
    assert [stored(db, f"session/{n}") for n in (1, 2)] == [(b"z", 5), (b"z", 10)]
    assert db.expire("session/1", None)
    assert stored(db, "session/1") == (b"z", None)
    assert not db.expire("session/absent", 60) and db.get("session/absent") is None
    with db.lease(ttl=60) as lease, pytest.raises(quorate.Invalid, match="keep_ttl"):
        db.put("session/1", "x", keep_ttl=True, lease=lease)


def test_a_counter_in_constant_use_resets(db: Client) -> None:
    assert db.increment("hits/eve", ttl=2, keep_ttl=True) == 1
    until(lambda: db.increment("hits/eve", ttl=2, keep_ttl=True) == 1)


def test_ttls_in_transactions(db: Client) -> None:
    steps = [
        txn.increment("timed/a", ttl=600, keep_ttl=True),
        txn.put("timed/a", "2", ttl=60, keep_ttl=True),
        txn.put("timed/b", "1"),
        txn.expire("timed/b", 300),
        txn.expire("timed/c", 300),
    ]
    assert db.commit(then=steps).results == [1, None, None, True, False]
    assert [stored(db, f"timed/{key}") for key in "ab"] == [(b"2", 10), (b"1", 5)]

    def change(tx: Transaction) -> None:
        tx.put("timed/a", "3", keep_ttl=True)
        assert tx.expire("timed/b", None)
        assert not tx.expire("timed/c", 60)
        tx.put("timed/c", "1", ttl=120, keep_ttl=True)

    db.transact(change)
    assert [stored(db, f"timed/{key}") for key in "abc"] == [(b"3", 10), (b"1", None), (b"1", 2)]


def test_expire_with_asyncio(cluster: Cluster, db: Client) -> None:
    async def main() -> None:
        async with quorate.aio.connect(cluster.endpoints) as client:
            await client.put("timed/aio", "x")
            assert await client.expire("timed/aio", 300)
            await client.put("timed/aio", "y", keep_ttl=True)

    asyncio.run(main())
    assert stored(db, "timed/aio") == (b"y", 5)
