"""Ctrl-C, fork, gevent, interpreter exit and imports, each in a process of its own."""

import signal
import socket
import subprocess
import sys
import textwrap
from urllib.request import ProxyHandler, build_opener

import pytest
from cluster import PATIENCE, Cluster, generate_stubs

from quorate import Client

PRELUDE = f"""
import asyncio, gc, os, quorate, signal, sys, threading
signal.signal(signal.SIGINT, signal.default_int_handler)
endpoints = os.environ["KVCTL_ENDPOINTS"]
db = quorate.connect(endpoints, timeout={PATIENCE})
"""


def run(cluster: Cluster, script: str, first: str = "") -> tuple[int, str]:
    # Python 3.12 warns of every fork in a process with threads.
    python = [sys.executable, "-Xdev", "-Wignore:This process:DeprecationWarning", "-c"]
    command = [*python, first + PRELUDE + textwrap.dedent(script)]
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


def test_a_fork_reconnects_and_leaves_the_parent_intact(cluster: Cluster) -> None:
    script = """
        def busy(db):
            while True:
                db.get("forks")

        watch, aio = db.watch(key="forks"), asyncio.run(quorate.aio.connect(endpoints))
        scan, other = db.scan(), db.keyspace("default")
        copy, lease, t = db.local_copy("forks"), db.lease(), db.transact(lambda t: t)
        (closed := quorate.connect(endpoints)).close()
        uses = [lambda: db.put("k", "", guard=lock), lambda: db.put("k", "", lease=lock.lease),
                lambda: next(watch), lambda: list(scan), lambda: lock.release(),
                lambda: closed.get("k"), lambda: copy.get("forks"), lambda: lease.revoke(),
                lambda: t.get("k")]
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
                    assert lock.lost and other.holder("forked") and db.put("child", "")
                    sys.exit(asyncio.run(aio.increment("forks")) != n)
                assert os.wait()[1] == 0
                assert int(next(watch).value) == int(asyncio.run(aio.get("forks"))) == n
                db.put("parent", "", guard=lock)
            threading.excepthook = lambda _: None
    """
    assert run(cluster, script) == (0, "")


def test_gunicorn_preloads_a_client(cluster: Cluster) -> None:
    (cluster.path / "app.py").write_text(
        PRELUDE
        + textwrap.dedent("""
            db.put("preloaded", "0")

            def app(environ, start_response):
                start_response("200 OK", [])
                return [b"%d" % db.increment("preloaded")]
        """)
    )
    with socket.create_server(("127.0.0.1", 0)) as listener:
        fd, url = listener.fileno(), f"http://127.0.0.1:{listener.getsockname()[1]}"
        command = [sys.executable, "-m", "gunicorn", "--preload", "-w2", f"-bfd://{fd}", "app:app"]
        with subprocess.Popen(command, cwd=cluster.path, env=cluster.env, pass_fds=[fd]) as server:
            try:
                direct = build_opener(ProxyHandler({}))
                for count in range(1, 11):
                    with direct.open(url, timeout=PATIENCE) as response:
                        assert int(response.read()) == count
            finally:
                server.terminate()


def test_greenlets_take_a_lock_in_turn(cluster: Cluster) -> None:
    script = """
        def add():
            with db.lock("greenlets", timeout=20):
                value = int(db.get("greenlet-sum") or 0)
                gevent.sleep(0.01)
                db.put("greenlet-sum", str(value + 1))

        def run_greenlets():
            gevent.joinall([gevent.spawn(add) for _ in range(4)], raise_error=True)

        batches = db.watch(key="greenlet-sum").batches()
        with gevent.Timeout(0.05, False):
            list(batches)
        run_greenlets()
        assert next(batch for batch in batches if batch)[0].value == b"1"
        if (child := os.fork()) == 0:
            sys.exit(run_greenlets())
        run_greenlets()
        assert os.waitpid(child, 0)[1] == 0 and db.get("greenlet-sum") == b"12"
    """
    assert run(cluster, script, "import gevent.monkey; gevent.monkey.patch_all()") == (0, "")


def test_gevent_runs_out_of_work_and_still_gets_the_log(cluster: Cluster) -> None:
    script = """
        import contextlib, logging

        gevent.spawn(db.increment, "greenlet-jobs")
        assert gevent.wait(timeout=10) and db.get("greenlet-jobs") == b"1"
        db.close()
        assert gevent.wait(timeout=10)

        logged = threading.Event()
        logging.getLogger("quorate").addFilter(lambda _: logged.set())
        with gevent.socket.socket() as closed, contextlib.suppress(quorate.Unavailable):
            closed.bind(("127.0.0.1", 0))
            quorate.connect(f"127.0.0.1:{closed.getsockname()[1]}", timeout=0.3)
        assert logged.wait(10)
    """
    assert run(cluster, script, "import gevent.monkey; gevent.monkey.patch_all()") == (0, "")


def test_a_cancelled_block_releases_its_lock_before_the_exit(cluster: Cluster, db: Client) -> None:
    script = """
        async def lead(db, leading):
            async with db.lock("exiting", ttl=3600):
                leading.set()
                await asyncio.Event().wait()

        async def main():
            async with quorate.aio.connect(endpoints) as db:
                task = asyncio.create_task(lead(db, leading := asyncio.Event()))
                await leading.wait()
                task.cancel()

        asyncio.run(main())
    """
    assert run(cluster, script) == (0, "")
    assert db.holder("exiting") is None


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
