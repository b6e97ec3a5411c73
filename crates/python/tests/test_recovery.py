"""Clients that keep running through restarts, key rotations, rebuilds and switchovers."""

import logging
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from cluster import PATIENCE, Cluster, running, until
from proxy import Proxy

import quorate
from quorate import Client, txn

Use = Callable[[Client], object]

CURRENT_READS: list[Use] = [
    lambda db: db.get("k"),
    lambda db: db.get("k", max_staleness=60),
    lambda db: db.get_many(["k", "l"]),
    lambda db: list(db.scan()),
    lambda db: db.count(),
    lambda db: db.cut(),
    lambda db: db.holder("leader"),
    lambda db: next(db.observe("leader")),
    lambda db: db.watch(),
    lambda db: db.commit(then=[txn.get("k")]),
    lambda db: db.transact(lambda t: t.get("k")),
]
CALLS: list[Use] = [
    *CURRENT_READS,
    lambda db: db.get("k", consistency="stale"),
    lambda db: db.put("k", "v"),
    lambda db: db.lease().revoke(),
    lambda db: db.lock("free", timeout=PATIENCE).release(),
    lambda db: db.create_keyspace("new", shards=1, exist_ok=True),
]


def connect(endpoints: str | list[str]) -> Client:
    db = quorate.connect(endpoints, timeout=PATIENCE)
    db.get("k")
    return db


@pytest.fixture
def standby(node: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    node.kvctl("put k v")
    with running(tmp_path_factory.mktemp("standby"), size=1) as standby:
        command = ["kvctl", "mirror", "run", "--from", node.endpoints[0]]
        with subprocess.Popen(command, env=standby.env) as mirror:
            try:
                standby.shell("until kvctl mirror status; do sleep 0.2; done")
            finally:
                mirror.kill()
        yield standby


def test_connect_waits_for_a_node(node: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    node.kill(1)
    with pytest.raises(quorate.Unavailable, match="cannot be reached"):
        quorate.connect(node.endpoints, timeout=0.3)
    caplog.clear()
    with ThreadPoolExecutor() as pool:
        connecting = pool.submit(connect, node.endpoints)
        until(lambda: "connection: failed" in caplog.text)
        node.start(1)
        connecting.result().close()


def test_a_client_outlasts_the_replacement_of_the_secret(node: Cluster) -> None:
    node.kvctl("keyspace alter default --retention 10m")
    with connect(node.endpoints) as db, db.lock("held", ttl=600) as lock:
        watch = db.watch(key="count")
        assert db.increment("count") == 1
        node.kill(1)
        node.shell("rm secret && kvnode secret --out secret")
        node.start(1)
        # A write on the broken connection could have an unknown outcome.
        assert db.get("count", consistency="session") == b"1"
        assert db.increment("count", guard=lock) == 2
        assert [next(watch).value for _ in range(2)] == [b"1", b"2"]
        for call in CALLS:
            call(db)
        assert not lock.lost


def test_every_call_logs_in_again_after_a_key_rotation(node: Cluster) -> None:
    node.kvctl("user add app --role root")
    node.shell("echo a long password | kvctl user password app")
    (node.path / "token").write_text(node.kvctl("token create app admin"))
    node.kvctl("--bearer-file token auth enable")
    with quorate.connect(
        node.endpoints, user="app", password="a long password", timeout=PATIENCE
    ) as db:
        for call in CALLS:
            node.kvctl("--bearer-file token auth rotate-key")
            call(db)
        node.shell("echo another password | kvctl --bearer-file token user password app")
        with pytest.raises(quorate.AccessDenied):
            db.get("k")


def test_every_call_fails_after_a_rebuild(node: Cluster) -> None:
    clients = [connect(node.endpoints) for _ in CALLS]
    holder = connect(node.endpoints)
    lock, watch = holder.lock("leader", ttl=3600), holder.watch()
    # A node's cluster is trusted for a second.
    holder.put("expiring", "", ttl=1.5)
    until(lambda: holder.get("expiring") is None)
    node.kill(1)
    shutil.rmtree(node.path / "d1")
    node.start(1)
    for db, call in zip(clients, CALLS, strict=True):
        for _ in range(2):
            with pytest.raises(quorate.ClusterReplaced, match="connect again"):
                call(db)
    with pytest.raises(quorate.ClusterReplaced):
        list(watch)
    assert lock.lost
    assert connect(node.endpoints).count() == 0


def test_a_former_primary_is_not_taken_for_current(node: Cluster, standby: Cluster) -> None:
    clients = [connect(node.endpoints) for _ in CURRENT_READS]
    watch, copy = connect(node.endpoints).watch(), connect(node.endpoints).local_copy("")
    clients[0].put("expiring", "", ttl=1.5)
    until(lambda: clients[0].get("expiring") is None)
    standby.kvctl(f"mirror switchover --from {node.endpoints[0]}")
    for db, read in zip(clients, CURRENT_READS, strict=True):
        with pytest.raises(quorate.Refused, match="has become a standby"):
            read(db)
        assert db.get("k", consistency="stale") == b"v"
    assert connect(node.endpoints).get("k") == b"v"
    with pytest.raises(quorate.Refused):
        list(watch)
    with pytest.raises(quorate.Refused, match="has become a standby"):
        copy.wait_changed(copy.version, PATIENCE)
    node.kvctl(f"mirror switchover --from {standby.endpoints[0]}")
    assert clients[0].get("k") == b"v"


def test_a_lock_is_not_renewed_behind_a_switched_address(node: Cluster, standby: Cluster) -> None:
    with Proxy(node.endpoints[0]) as proxy, connect(proxy.address) as db:
        lock = db.lock("leader", ttl=12)
        standby.kvctl(f"mirror switchover --from {node.endpoints[0]}")
        proxy.switch(standby.endpoints[0])
        assert lock.wait_lost(PATIENCE)
        with connect(proxy.address) as new, new.lock("leader", timeout=PATIENCE):
            for call in CALLS:
                with pytest.raises(quorate.ClusterReplaced):
                    call(db)


@pytest.mark.parametrize("last_step", [lambda t: t.put("slow", ""), lambda t: t.get("slow/other")])
def test_a_slow_transaction_names_its_timeout(
    db: Client, last_step: Callable[[quorate.Transaction], object]
) -> None:
    def slow(t: quorate.Transaction) -> None:
        time.sleep(0.3)
        last_step(t)

    with pytest.raises(quorate.Unavailable, match="timeout of 200ms ended while") as caught:
        db.transact(slow, timeout=0.2)
    assert caught.value.reason == "DEADLINE_EXCEEDED"


def test_an_outage_is_logged_and_ends_an_impatient_watch(
    node: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "quorate")
    with connect(node.endpoints) as db, db.lease(3), db.watch(key="k") as patient:
        impatient = db.watch(give_up_after=1)
        node.kill(1)
        with pytest.raises(quorate.Unavailable):
            next(impatient)
        subjects = "the client", "a watch or wait"
        until(lambda: all(f"{it} is not being served" in caplog.text for it in subjects))
        node.start(1)
        db.put("k", "v")
        assert next(patient).value == b"v"
        until(lambda: all(f"{it} is served again" in caplog.text for it in subjects))
