"""Bulk writes, keyspaces and local copies. These use the package's own fixtures."""

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cluster import PATIENCE, Cluster, running, until

import quorate
from quorate import Client, txn


def test_any_number_of_keys_is_written_and_deleted(quorate_db: Client) -> None:
    db = quorate_db
    assert db.count() == 0
    db.put_many((f"many/{n:05}", str(n)) for n in range(5_000))
    db.put_many({"many0": "outside"}, ttl=600)
    db.put_many([("many/00000", "first"), (b"many/00000", "last")])
    assert db.get_many(["many/00000", "many/04999"]) == [b"last", b"4999"]
    assert list(db.keys("many/", start="many/04998")) == [b"many/04998", b"many/04999"]
    assert list(db.keys("many/", end="many/00002", reverse=True)) == [b"many/00001", b"many/00000"]
    assert db.delete_prefix("many/") == 5_000
    assert [(row.key, row.expires_at is None) for row in db.scan()] == [(b"many0", False)]


def test_large_values_are_written_and_deleted_across_shards(db: Client) -> None:
    for _ in range(2):
        db.put_many((f"large/{n}", bytes(900_000)) for n in range(40))
    assert db.delete_prefix("large/") == 40


def test_a_failure_says_whether_part_was_written(quorate_db: Client) -> None:
    items = [("small", ""), ("oversized", "x" * 1_500_000)]
    with pytest.raises(quorate.Invalid):
        quorate_db.put_many(items[1:])
    with pytest.raises(quorate.OutcomeUnknown, match="at least 1 keys"):
        quorate_db.put_many(items)
    assert list(quorate_db.keys()) == [b"small"]


def test_a_bad_item_does_not_hide_the_parts_before_it(quorate_db: Client) -> None:
    rows: list[Any] = [(f"row/{n:04}", "") for n in range(1_500)] + [("row/bad", None)]
    with pytest.raises(TypeError):
        quorate_db.put_many(rows[-10:])
    assert quorate_db.count() == 0
    with pytest.raises(quorate.OutcomeUnknown, match="at least 1000 keys: TypeError") as raised:
        quorate_db.put_many(rows)
    assert raised.value.reason == "PARTIAL_WRITE" and isinstance(raised.value.__cause__, TypeError)
    assert quorate_db.count() == 1_000


@pytest.mark.parametrize(
    ("cause", "expected"), [(OSError, quorate.OutcomeUnknown), (SystemExit, SystemExit)]
)
def test_a_failing_iterator_does_not_hide_the_parts_before_it(
    quorate_db: Client, cause: type[BaseException], expected: type[BaseException]
) -> None:
    def rows() -> Iterator[tuple[str, str]]:
        yield from ((f"row/{n:04}", "") for n in range(1_500))
        raise cause()

    with pytest.raises(expected, match="at least 1000 keys"):
        quorate_db.put_many(rows())


def test_keyspaces_are_created_and_dropped(quorate_db: Client) -> None:
    db = quorate_db
    assert db.create_keyspace("sorted", partition="range", split_at=["m"], retention=60)
    assert db.keyspace("sorted").put("z", "")
    with pytest.raises(quorate.Refused):
        db.create_keyspace("sorted")
    assert not db.create_keyspace("sorted", exist_ok=True)
    assert db.drop_keyspace("sorted") and not db.drop_keyspace("sorted", missing_ok=True)
    with pytest.raises(quorate.Invalid):
        db.drop_keyspace("sorted")
    db.create_keyspace("votes", type="counter", shards=1)
    assert db.crdt("votes").increment("tea") == 1
    db.create_keyspace("events", partition="round-robin", shards=1)
    assert db.keyspace("events").append("").startswith(b"0000-")


def test_a_local_copy_shows_whole_transactions(db: Client) -> None:
    keys = [b"copied/%d" % n for n in range(8)]
    db.put_many(dict.fromkeys(keys, "0"))
    with db.local_copy("copied/") as copy:
        assert list(copy) == keys and copy["copied/0"] == b"0" and "copied/9" not in copy
        assert not copy.stale and not copy.wait_changed(copy.version, 0.05)
        for value in b"1" * 200_000, b"2":
            version = copy.version
            db.commit(then=[txn.put(key, value) for key in keys])
            assert copy.wait_changed(version, PATIENCE)
            assert copy.snapshot() == dict.fromkeys(keys, value)
        db.delete_prefix("copied/")
        until(lambda: len(copy) == 0)
    with pytest.raises(quorate.Closed):
        copy.get("copied/0")


def test_a_local_copy_outlasts_an_outage(node: Cluster) -> None:
    with quorate.connect(node.endpoints, timeout=PATIENCE) as db:
        db.put("old", "")
        copy = db.local_copy("")
        node.kill(1)
        until(lambda: copy.stale)
        assert "old" in copy
        node.start(1)
        db.commit(then=[txn.delete("old"), txn.put("new", "")])
        until(lambda: list(copy) == [b"new"] and not copy.stale)


def test_a_local_copy_is_stale_while_one_shard_is_down(tmp_path: Path) -> None:
    with running(tmp_path) as cluster:
        cluster.kvctl("keyspace create flags --shards 6 --replicas 1")
        with quorate.connect(cluster.endpoints[:2], keyspace="flags", timeout=PATIENCE) as db:
            copy = db.local_copy("")
            # Longer than a copy may go unconfirmed: the lack of writes alone is no outage.
            end = time.monotonic() + 9
            while time.monotonic() < end:
                assert not copy.wait_changed(0, 0.05) and not copy.stale
            cluster.kill(3)
            killed = time.monotonic()
            until(lambda: copy.stale)
            assert time.monotonic() - killed < 20
            cluster.start(3)
            db.put("new", "")
            until(lambda: list(copy) == [b"new"] and not copy.stale)
