"""Ctrl-C, fork, interpreter exit and imports, each in a process of its own."""

import signal
import subprocess
import sys
import textwrap

import pytest
from cluster import PATIENCE, Cluster, generate_stubs

from quorate import Client

PRELUDE = f"""
import asyncio, gc, os, quorate, signal, sys, threading
signal.signal(signal.SIGINT, signal.default_int_handler)
endpoints = os.environ["KVCTL_ENDPOINTS"]
db = quorate.connect(endpoints, timeout={PATIENCE})
"""


def run(cluster: Cluster, script: str) -> tuple[int, str]:
    # Python 3.12 warns of every fork in a process with threads.
    python = [sys.executable, "-Xdev", "-Wignore:This process:DeprecationWarning", "-c"]
    command = [*python, PRELUDE + textwrap.dedent(script)]
    done = subprocess.run(
        command, cwd=cluster.path, env=cluster.env, capture_output=True, text=True, timeout=PATIENCE
    )
    return done.returncode, done.stdout + done.stderr


@pytest.mark.parametrize(
    "wait",
    ["next(db.watch('quiet'))", "db.lock('sigint')", "lock.wait_lost()", "asyncio.run(wait())"],
)
def test_ctrl_c(cluster: Cluster, db: Client, wait: str) -> None:
    # The timer can fire only if the wait has released the GIL.
    script = f"""
        async def wait():
            async with quorate.aio.connect(endpoints) as db:
                await anext(await db.watch("quiet"))

        with db.lock("interrupted", ttl=3600) as lock:
            threading.Timer(0.5, os.kill, (os.getpid(), signal.SIGINT)).start()
            {wait}
    """
    with db.lock("sigint"):
        code, output = run(cluster, script)
    assert code == -signal.SIGINT and output.endswith("KeyboardInterrupt\n"), output
    assert db.holder("interrupted") is None


def test_a_fork_needs_a_new_client_and_leaves_the_parent_intact(cluster: Cluster) -> None:
    script = """
        async def increment():
            async with quorate.aio.connect(endpoints) as db:
                await db.increment("forks")

        def busy(db):
            while True:
                db.get("forks")

        watch, aio = db.watch(key="forks"), asyncio.run(quorate.aio.connect(endpoints))
        uses = [lambda: db.put("k", ""), lambda: next(watch), lambda: list(db.scan()),
                lambda: lock.release(), lambda: asyncio.run(aio.get("k")), db.session_token]
        threading.Thread(target=busy, args=[db], daemon=True).start()
        with db, watch, db.lock("forked") as lock:
            for n in range(1, 11):
                if os.fork() == 0:
                    signal.alarm(30)
                    for use in uses:
                        try:
                            sys.exit(f"no error: {use()}")
                        except quorate.Closed as error:
                            assert "fork" in str(error)
                    assert lock.lost and quorate.connect(endpoints).holder("forked")
                    del aio
                    sys.exit(asyncio.run(increment()))
                assert os.wait()[1] == 0
                assert int(next(watch).value) == int(asyncio.run(aio.get("forks"))) == n
                db.put("parent", "", guard=lock)
            threading.excepthook = lambda _: None
    """
    assert run(cluster, script) == (0, "")


def test_the_interpreter_exits_with_work_in_flight(cluster: Cluster) -> None:
    script = """
        def read():
            while True:
                db.get("exit")
                started.set()

        async def read_async():
            db = await quorate.aio.connect(endpoints)
            while True:
                await db.get("exit")

        started, lease, watch = threading.Event(), db.lease(), db.watch("quiet")
        for work in [lambda: asyncio.run(read_async()), lambda: next(watch)] + [read] * 8:
            threading.Thread(target=work, daemon=True).start()
        started.wait()
    """
    for _ in range(10):
        assert run(cluster, script) == (0, "")


def test_generated_stubs_can_still_be_imported(cluster: Cluster) -> None:
    generate_stubs(cluster.path)
    assert run(cluster, "from quorate.v1 import kv_pb2_grpc") == (0, "")
