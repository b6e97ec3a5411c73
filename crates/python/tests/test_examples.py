"""The example applications, which run through an outage, a key rotation and a switchover."""

import itertools
import json
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from cluster import PATIENCE, REPOSITORY, Cluster, running, until
from proxy import Proxy

import quorate
from quorate import Client, txn

EXAMPLES = REPOSITORY / "crates/python/examples"
PASSWORD = "a long password"
# Of sessions, windows of the rate limiter, claims and the election.
TTL = 8
RATE_LIMIT = 5
WEB_WORKERS = 2
QUEUE_WORKERS = 8


class Programs(ExitStack):
    """Processes whose standard output goes to files. They are started only once."""

    def __init__(self, path: Path, endpoint: str) -> None:
        super().__init__()
        self.path = path
        self.processes: list[subprocess.Popen[bytes]] = []
        self.env = {"DB_ENDPOINTS": endpoint, "DB_USER": "app", "DB_PASSWORD": PASSWORD}
        self.env |= dict.fromkeys(["SESSION_TTL", "RATE_WINDOW", "WORKER_TTL"], str(TTL))
        self.env |= {"RATE_LIMIT": str(RATE_LIMIT), "PYTHONPATH": str(EXAMPLES), "HOME": str(path)}

    def start(self, output: str, *command: str, **options: Any) -> None:
        with open(self.path / output, "ab") as file:
            command = sys.executable, "-B", "-m", *command
            process = subprocess.Popen(command, cwd=self.path, env=self.env, stdout=file, **options)
        self.processes.append(self.enter_context(process))
        self.callback(process.terminate)

    def lines(self, output: str) -> list[str]:
        assert all(it.poll() is None for it in self.processes), "a program has ended"
        return (self.path / output).read_text().split("\n")[:-1]


class Web:
    def __init__(self, programs: Programs) -> None:
        self.programs, self.users = programs, itertools.count()
        with socket.create_server(("127.0.0.1", 0)) as listener:
            fd, self.port = listener.fileno(), listener.getsockname()[1]
            options = ["--preload", f"--workers={WEB_WORKERS}", f"--bind=fd://{fd}"]
            options += ["--access-logfile=-", "--access-logformat=%(p)s %(s)s"]
            programs.start("web", "gunicorn", *options, "sessions:app", pass_fds=[fd])

    def ask(self, route: str, session: str = "", body: str = "") -> tuple[int, str]:
        method, path = route.split()
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=PATIENCE)) as connection:
            connection.request(method, path, body, {"Session": session})
            response = connection.getresponse()
            return response.status, response.read().decode()

    def log_in(self) -> str:
        status, session = self.ask("POST /login", body=f"user-{next(self.users)}")
        assert status == 200
        return session

    def responses(self) -> list[list[str]]:
        """Returns the process and the status of each response."""
        return [line.split() for line in self.programs.lines("web")]

    def await_workers(self) -> None:
        """Waits until each worker has written to the cluster."""
        start = len(self.responses())

        def all_have_written() -> bool:
            with ThreadPoolExecutor() as pool:
                list(pool.map(self.ask, ["POST /login"] * 2 * WEB_WORKERS))
            served = {pid for pid, status in self.responses()[start:] if status == "200"}
            return len(served) == WEB_WORKERS

        until(all_have_written)

    def exhaust_limit(self) -> str:
        """Returns a session whose user has been limited after exactly the allowed requests."""
        session = self.log_in()
        assert self.ask("POST /note", session, "tea") == (200, "saved")
        with ThreadPoolExecutor() as pool:
            answers = Counter(
                pool.map(self.ask, ["GET /note"] * RATE_LIMIT, [session] * RATE_LIMIT)
            )
        assert answers == {(200, "tea"): RATE_LIMIT - 1, (429, "too many requests"): 1}
        return session


class Queue:
    def __init__(self, programs: Programs) -> None:
        self.programs, self.orders = programs, 0
        for worker in range(QUEUE_WORKERS):
            programs.start("invoices", "jobs", f"worker-{worker}")

    def invoices(self) -> int:
        return len(self.programs.lines("invoices"))

    def submit(self, db: Client, count: int) -> None:
        """Returns while the workers are busy with the new orders. Order N has the amount N."""
        numbers, before = range(self.orders + 1, self.orders + count + 1), self.invoices()
        db.put_many({f"queue/orders/{{{number:04}}}": str(number) for number in numbers})
        self.orders += count
        until(lambda: self.invoices() >= before + QUEUE_WORKERS)

    def finish(self, db: Client) -> int:
        """Checks that each order was billed once, and returns the number of repeated runs."""
        until(lambda: db.count("queue/") == 0)
        assert db.get("reports/billed") == b"%d" % sum(range(self.orders + 1))
        assert len(set(self.programs.lines("invoices"))) == self.orders
        return self.invoices() - self.orders

    def reporter(self, db: Client) -> int:
        """Waits for a new report, and returns the fence of the elected worker."""
        db.delete("reports/waiting")
        until(lambda: db.get("reports/waiting") == b"0")
        holder = db.holder("reports/reporter")
        assert holder
        return holder.fence


class Config:
    def __init__(self, programs: Programs) -> None:
        self.programs, self.version = programs, 0
        programs.start("config", "config_cache")

    def states(self) -> list[Any]:
        return [json.loads(line) for line in self.programs.lines("config")]

    def shows(self, stale: bool) -> bool:
        settings = dict.fromkeys("abcd", str(self.version))
        return self.states()[-1:] == [{"settings": settings, "stale": stale}]

    def change(self, db: Client) -> None:
        self.version += 1
        db.commit(then=[txn.put(f"config/{name}", str(self.version)) for name in "abcd"])
        until(lambda: self.shows(stale=False))

    def check_history(self) -> None:
        """The cache never showed part of a transaction, went back, or lost its content."""
        versions = [list(state["settings"].values()) or ["0"] * 4 for state in self.states()]
        assert all(values == values[:1] * 4 for values in versions)
        assert versions == sorted(versions)


@contextmanager
def secured(path: Path) -> Iterator[Cluster]:
    with running(path, size=1, is_direct=True) as cluster:
        cluster.kvctl("user add admin --role root")
        cluster.kvctl("role add app")
        cluster.kvctl("grant app read,write,watch --all-keys")
        cluster.kvctl("user add app --role app")
        cluster.shell(f"echo {PASSWORD} | kvctl --timeout {PATIENCE}s user password app")
        (path / "token").write_text(cluster.kvctl("token create admin test"))
        cluster.env["KVCTL_BEARER_FILE"] = str(path / "token")
        cluster.kvctl("auth enable")
        yield cluster


def connect(cluster: Cluster) -> Client:
    return quorate.connect(cluster.endpoints, user="app", password=PASSWORD, timeout=PATIENCE)


@pytest.mark.timeout(400)
def test_the_applications_keep_running(tmp_path_factory: pytest.TempPathFactory) -> None:
    with ExitStack() as stack:
        east, west = (stack.enter_context(secured(tmp_path_factory.mktemp(it))) for it in "ew")
        east.kvctl("keyspace alter default --retention 10m")
        source = f"--from {east.endpoints[0]} --from-bearer-file {east.path / 'token'}"
        command = f"kvctl mirror run {source}".split()
        stack.callback(stack.enter_context(subprocess.Popen(command, env=west.env)).kill)
        west.shell("until kvctl mirror status; do sleep 0.2; done")
        proxy = stack.enter_context(Proxy(east.endpoints[0]))
        programs = stack.enter_context(Programs(tmp_path_factory.mktemp("apps"), proxy.address))
        web, queue, config = Web(programs), Queue(programs), Config(programs)
        db = stack.enter_context(connect(east))

        # Without faults, no run is wasted.
        config.change(db)
        queue.submit(db, 40)
        assert queue.finish(db) == 0
        fence = queue.reporter(db)
        web.await_workers()
        lasting = web.exhaust_limit()
        assert db.expire(f"sessions/{lasting}", 3600)
        expiring = web.exhaust_limit()

        # An outage ends sessions, windows, claims and the election, but loses no order.
        queue.submit(db, 60)
        east.kill(1)
        end = time.monotonic() + TTL + 2
        assert web.ask("GET /note", lasting)[0] == 503
        until(lambda: config.shows(stale=True))
        time.sleep(max(0, end - time.monotonic()))
        east.start(1)
        web.await_workers()
        until(lambda: web.ask("GET /note", expiring)[0] == 401)
        until(lambda: web.ask("GET /note", lasting) == (200, "tea"))
        config.change(db)
        assert (repeated := queue.finish(db)) <= QUEUE_WORKERS
        assert (successor := queue.reporter(db)) > fence

        # A key rotation goes unnoticed.
        responses, states = len(web.responses()), len(config.states())
        queue.submit(db, 40)
        east.kvctl("auth rotate-key")
        web.await_workers()
        web.exhaust_limit()
        assert web.ask("POST /renew", web.log_in()) == (200, "renewed")
        config.change(db)
        assert queue.finish(db) == repeated
        assert queue.reporter(db) == successor
        assert "503" not in [status for _, status in web.responses()[responses:]]
        assert len(config.states()) == states + 1

        # After a switchover, the applications connect again and find all that was acknowledged.
        assert web.ask("POST /note", lasting, "coffee") == (200, "saved")
        queue.submit(db, 100)
        west.kvctl(f"mirror switchover {source}")
        assert web.ask("POST /login")[0] == 503
        proxy.switch(west.endpoints[0])
        db = stack.enter_context(connect(west))
        web.await_workers()
        until(lambda: web.ask("GET /note", lasting) == (200, "coffee"))
        entry = db.get_entry(f"sessions/{lasting}")
        assert entry and entry.expires_at
        web.exhaust_limit()
        config.change(db)
        assert queue.finish(db) <= repeated + QUEUE_WORKERS
        assert queue.reporter(db) > successor

        config.check_history()
        pids, statuses = map(set, zip(*web.responses(), strict=True))
        assert len(pids) == WEB_WORKERS and statuses == {"200", "401", "429", "503"}
