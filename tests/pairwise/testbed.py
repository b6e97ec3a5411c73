"""The cluster that all cells share: three nodes, the users, and each keyspace in each mode."""

import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from random import randrange

import rpc
from cells import DIMENSIONS
from rpc import Message, Refused, encode

BINARIES = rpc.REPOSITORY / os.environ.get("QUORATE_BIN_DIR", "target/debug")
NODES = range(3)
PATIENCE = 60

EARLY = {"settings": {"async_lag": "1s"}}
KEYSPACES: dict[str, Message] = {
    "hash": {"partitioner": "PARTITIONER_HASH", "shards": 2, **EARLY},
    "range": {"partitioner": "PARTITIONER_RANGE", "split_at": [encode("m")], **EARLY},
    "list": {
        "partitioner": "PARTITIONER_LIST",
        "partitions": [{"name": "all", "values": ["de", "us"]}],
        **EARLY,
    },
    "round-robin": {"partitioner": "PARTITIONER_ROUND_ROBIN", "lanes": 2, **EARLY},
    "strict": {"shards": 2, "settings": {"ack": "ACK_LEVEL_ALL", "retention": "3600s"}},
    "etcd": {"etcd": True},
    "crdt": {"crdt_type": "CRDT_TYPE_COUNTER", "shards": 2},
}
MODES = {mode: f"KEYSPACE_MODE_{mode.upper().replace('-', '_')}" for mode in DIMENSIONS["mode"]}
RIGHTS = {"owner": "read,write", "other": "read,write", "reader": "read", "writer": "write"}


def until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE
    while True:
        try:
            if condition():
                return
            cause = None
        except Refused as refused:
            cause = refused
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting until {what}") from cause
        time.sleep(0.05)


def free_addresses(count: int) -> list[str]:
    """Avoids the ephemeral range, where a connection could take a port before its node does."""
    ports: set[int] = set()
    while len(ports) < count:
        with suppress(OSError), socket.socket() as probe:
            probe.bind(("127.0.0.1", port := randrange(10_000, 30_000)))
            ports.add(port)
    return [f"127.0.0.1:{port}" for port in ports]


class Testbed:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        listeners = ["grpc", "peer", "http", *(f"etcd-{mode}" for mode in MODES)]
        free = iter(free_addresses(len(listeners) * len(NODES)))
        self.addresses = {name: [next(free) for _ in NODES] for name in listeners}
        self.tokens: dict[str, str] = {}

    def command(self, node: int) -> list[str]:
        at = {name: addresses[node] for name, addresses in self.addresses.items()}
        peers = ",".join(f"{it + 1}={self.addresses['peer'][it]}" for it in NODES)
        return [
            *(str(BINARIES / "kvnode"), "start", "--shards=1", "--secret-file=secret"),
            *(f"--node-id={node + 1}", f"--data-dir=n{node + 1}", f"--initial-cluster={peers}"),
            *(f"--listen={at['grpc']}", f"--http-listen={at['http']}"),
            *(f"--etcd-listen={at[f'etcd-{mode}']}=etcd-{mode}" for mode in MODES),
        ]

    def kvctl(self, token: str | None, *words: str) -> subprocess.CompletedProcess[str]:
        environment = {"HOME": str(self.directory), "PATH": os.defpath}
        environment["KVCTL_ENDPOINTS"] = ",".join(self.addresses["grpc"])
        environment |= {"KVCTL_BEARER_TOKEN": token} if token else {}
        command = [str(BINARIES / "kvctl"), f"--timeout={rpc.TIMEOUT}s", *words]
        return subprocess.run(command, env=environment, input="", capture_output=True, text=True)

    def administer(self, command: str) -> str:
        done = self.kvctl(self.tokens.get("root"), *command.split())
        assert done.returncode == 0, f"kvctl {command}: {done.stderr}"
        return done.stdout.strip()

    def call(self, path: str, request: Message, user: str = "root", node: int = 0) -> Message:
        [response] = rpc.stream(self.addresses["grpc"][node], self.tokens.get(user), path, request)
        return response

    def populate(self) -> None:
        trial = {"name": "trial", "etcd": True, "dry_run": True}
        until("keyspaces can be created", lambda: self.call("Keyspaces/CreateKeyspace", trial))
        for kind in DIMENSIONS["keyspace"]:
            for mode in MODES:
                self.call("Keyspaces/CreateKeyspace", {"name": f"{kind}-{mode}", **KEYSPACES[kind]})
        self.administer("user add root --role root")
        for user, rights in RIGHTS.items():
            self.administer(f"role add {user}")
            self.administer(f"grant {user} {rights} --all-keys --keyspace *")
            self.administer(f"user add {user} --role {user}")
        self.tokens = {it: self.administer(f"token create {it} suite") for it in ("root", *RIGHTS)}
        # A leader that moves would fail the requests of the APIs that do not retry.
        self.administer("moves --wait")

    def enter_modes(self) -> None:
        listed = [it["keyspace"] for it in self.call("Keyspaces/ListKeyspaces", {})["keyspaces"]]
        for mode in MODES.keys() - {"active"}:
            chosen = [it for it in listed if it["name"].endswith(mode)]
            chosen = [it for it in chosen if it["name"] != "crdt-standby"]
            versions = [{name: it[name] for name in ("name", "id", "mode_epoch")} for it in chosen]
            request = {"keyspaces": versions, "mode": MODES[mode], "replace": mode == "standby"}
            self.call("Backup/SetMode", request)


@contextmanager
def running() -> Iterator[Testbed]:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-test-")))
        testbed = Testbed(directory)
        secret = [str(BINARIES / "kvnode"), "secret", "--out=secret"]
        subprocess.run(secret, cwd=directory, check=True, capture_output=True)
        for node in NODES:
            log = stack.enter_context(open(directory / f"n{node + 1}.log", "w"))
            process = subprocess.Popen(testbed.command(node), cwd=directory, stderr=log)
            stack.callback(process.wait)
            stack.callback(process.kill)
        try:
            testbed.populate()
            yield testbed
        except Exception:
            for path in sorted(directory.glob("*.log")):
                print(f"--- the end of {path.name}", *path.read_text().splitlines()[-10:], sep="\n")
            raise
