"""The ways in which a lock ends, and how its holder learns of them."""

import asyncio
from collections.abc import Callable
from functools import partial

import pytest
from cluster import PATIENCE, Cluster, until

import quorate
from quorate import Client, Lock, txn


def test_only_an_explicit_lease_is_renewed_after_its_loss(node: Cluster) -> None:
    with quorate.connect(node.endpoints, timeout=PATIENCE) as db:
        lease = db.lease(3)
        db.put("leased", "", lease=lease)
        lock = db.campaign("leader", "a", ttl=3)
        node.kill(1)
        assert lock.wait_lost(PATIENCE) and lease.wait_lost(PATIENCE)
        node.start(1)
        with db.campaign("leader", "a", timeout=PATIENCE) as successor:
            assert successor.fence > lock.fence
        db.put("later", "", ttl=4)
        until(lambda: db.get("later") is None)
        assert db.get("leased") == b""


@pytest.mark.parametrize(
    "has_ended", [lambda it: it.lost, lambda it: it.lease.lost, lambda it: it.lease.wait_lost(0.1)]
)
def test_a_holder_learns_that_its_key_was_deleted(
    db: Client, has_ended: Callable[[Lock], bool]
) -> None:
    lock = db.lock("deleted-lock", ttl=3)
    assert not has_ended(lock)
    db.delete("deleted-lock")
    until(lambda: has_ended(lock))


def test_a_block_reports_its_loss(db: Client, caplog: pytest.LogCaptureFixture) -> None:
    with db.lock("kept", raise_if_lost=True):
        pass
    with db.lock("released", raise_if_lost=True) as lock:
        lock.release()
    assert "was lost" not in caplog.text
    with db.lock("lost", ttl=3600):
        db.delete("lost")
    assert "the lock 'lost' was lost before its block ended" in caplog.text
    with pytest.raises(quorate.LockLost), db.lock("lost", ttl=3600, raise_if_lost=True):
        db.delete("lost")
    with pytest.raises(KeyError), db.lock("lost", ttl=3600, raise_if_lost=True):
        db.delete("lost")
        raise KeyError


def test_a_block_releases_its_lock_after_close(cluster: Cluster, db: Client) -> None:
    holder = quorate.connect(cluster.endpoints, timeout=PATIENCE)
    with holder.lock("closed", ttl=3600, raise_if_lost=True) as lock:
        holder.close()
        assert db.put("still-held", "", guard=lock)
    assert db.holder("closed") is None


def test_a_release_frees_a_key_that_has_left_its_lease(cluster: Cluster, db: Client) -> None:
    with db.lock("detached"):
        db.put("detached", "permanent")
    assert db.holder("detached") is None
    lock = db.lock("detached", timeout=0)
    db.expire("detached", 3600)
    lock.release()
    assert db.holder("detached") is None
    holder = quorate.connect(cluster.endpoints, timeout=PATIENCE)
    with holder.lock("detached", timeout=0):
        db.put("detached", "permanent")
        holder.close()
    assert db.holder("detached") is None


def test_a_release_leaves_a_key_with_another_fence(db: Client) -> None:
    with db.lock("succeeded"):
        db.delete("succeeded")
        db.put("succeeded", "another")
    assert db.get("succeeded") == b"another"


def test_close_does_not_interrupt_a_release(node: Cluster) -> None:
    async def main() -> None:
        db = await quorate.aio.connect(node.endpoints, timeout=PATIENCE)
        lock = await db.lock("closing", ttl=3600)
        node.kill(1)
        release = asyncio.create_task(lock.release())
        await asyncio.sleep(0)
        await db.close()
        node.start(1)
        await release

    asyncio.run(main())
    with quorate.connect(node.endpoints, timeout=PATIENCE) as db:
        assert db.holder("closing") is None


def test_a_dropped_lock_expires_with_a_warning(
    db: Client, caplog: pytest.LogCaptureFixture
) -> None:
    lease = db.lock("dropped-lock", ttl=2).lease
    assert "was dropped" not in caplog.text
    del lease
    assert "the lock 'dropped-lock' was dropped" in caplog.text
    until(lambda: db.holder("dropped-lock") is None)


def test_a_guarded_put_of_the_lock_keeps_its_lease(db: Client) -> None:
    writes: list[Callable[..., object]] = [
        partial(db.put, "own", "v"),
        partial(db.put, "own", "v", if_value=""),
        partial(db.commit, then=[txn.put("own", "v")]),
        partial(db.transact, lambda t: t.put("own", "v")),
    ]
    for write in writes:
        with db.lock("own", timeout=PATIENCE) as lock:
            write(guard=lock)
            assert db.holder("own") == quorate.Holder(b"v", lock.fence, lock.lease.id)
    with db.lock("own") as lock, pytest.raises(quorate.Invalid, match="detach its own lock"):
        db.put("own", "v", ttl=60, guard=lock)


def test_a_guarded_transaction_recreates_the_lock_with_its_lease(db: Client) -> None:
    for delete in [txn.delete("recreated"), txn.delete_range(prefix="recreated")]:
        with db.lock("recreated", timeout=PATIENCE) as lock:
            db.commit(then=[delete, txn.increment("recreated")], guard=lock)
            holder = db.holder("recreated")
            assert holder and (holder.value, holder.lease_id) == (b"1", lock.lease.id)
