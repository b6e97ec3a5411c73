"""CRDT keyspaces."""

import pytest
from cluster import Cluster

import quorate
from quorate import Client


def create(cluster: Cluster, db: Client, kind: str) -> quorate.Crdt:
    cluster.kvctl(f"keyspace create my-{kind} --type {kind} --shards 1")
    return db.crdt(f"my-{kind}", causal=True)


def test_counter(cluster: Cluster, db: Client) -> None:
    votes = create(cluster, db, "counter")
    assert not votes.wait_for("k", increments=1, timeout=0)
    sums = [votes.increment("k", 2**62, copies="majority") for _ in range(3)]
    assert sums[-1] == votes.count("k", exact=True) == 3 * 2**62
    assert votes.wait_for("k", increments=1)
    with pytest.raises(quorate.Invalid, match="holds counters, not sets"):
        votes.members("k")
    votes.seal("k")
    with pytest.raises(quorate.Refused, match="SEALED"):
        votes.increment("k")
    votes.erase("k")
    assert votes.count("k") == 0


def test_set(cluster: Cluster, db: Client) -> None:
    carts, members = create(cluster, db, "set"), [b"%d" % n for n in range(1250)]
    for part in range(5):
        carts.add("ada", *members[part::5])
    carts.remove("ada", "0", "1", copies=2)
    carts.add("bob", "tea")
    assert carts.members("ada", reads=2) == set(members[2:])
    assert list(carts.keys("a")) == [b"ada"]


def test_register(cluster: Cluster, db: Client) -> None:
    notes = create(cluster, db, "register")
    notes.put("k", "a")
    notes.put("k", "b")
    assert sorted(notes.get("k").values) == [b"a", b"b"]
    notes.put("k", "ab", context=notes.get("k").context)
    assert notes.get("k").values == [b"ab"]
    notes.clear("k")
    assert notes.get("k").values == []


def test_map(cluster: Cluster, db: Client) -> None:
    profiles = create(cluster, db, "map")
    profiles.put_fields("k", {"a": "", "b": "2"})
    profiles.remove("k", "b")
    assert profiles.fields("k") == {b"a": b""}
