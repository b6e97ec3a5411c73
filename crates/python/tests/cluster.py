"""Real nodes on free loopback ports."""

import json
import os
import random
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[3]
BINARIES = Path(os.environ.get("QUORATE_BIN_DIR", REPOSITORY / "target/debug")).resolve()
PATIENCE = 40


def pressure() -> str:
    return subprocess.getoutput("grep -s ^some /proc/pressure/*")


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, f"the condition never held; {pressure()}"
        time.sleep(0.05)


def free_addresses(count: int) -> list[str]:
    """Avoids the ephemeral range, where a connection could take the port of a restarting node."""
    ports: set[int] = set()
    while len(ports) < count:
        with suppress(OSError), socket.socket() as probe:
            probe.bind(("127.0.0.1", port := random.randrange(10_000, 30_000)))
            ports.add(port)
    return [f"127.0.0.1:{port}" for port in ports]


def generate_stubs(directory: Path) -> None:
    outputs = [f"--python_out={directory}", f"--grpc_python_out={directory}"]
    files = ["quorate/v1/common.proto", "quorate/v1/kv.proto"]
    protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{REPOSITORY / 'proto'}"]
    subprocess.run([*protoc, *outputs, *files], check=True)


class Cluster:
    def __init__(self, path: Path, tls: bool, size: int, is_direct: bool) -> None:
        addresses, self.ids = free_addresses(2 * size), range(1, size + 1)
        self.path, self.tls, self.endpoints = path, tls, addresses[:size]
        peers = self.endpoints if is_direct else addresses[size:]
        self.peers = ",".join(f"{node}={peers[node - 1]}" for node in self.ids)
        self.nodes: dict[int, subprocess.Popen[bytes]] = {}
        self.env = {
            "HOME": str(path),
            "PATH": f"{BINARIES}:{Path(sys.executable).parent}:{os.defpath}",
            "KVCTL_ENDPOINTS": ",".join(self.endpoints),
        }
        self.shell("kvnode secret --out secret")
        if tls:
            for subject in ("ca", "client root", *(f"node {node}" for node in self.ids)):
                self.shell(f"kvctl cert {subject}")
            self.env["KVCTL_CACERT"] = "certs/ca.crt"
            self.env["KVCTL_CERT"] = "certs/client-root.crt"
            self.env["KVCTL_KEY"] = "certs/client-root.key"

    def shell(self, command: str) -> str:
        words = ["timeout", str(2 * PATIENCE), "sh", "-c", command]
        return subprocess.check_output(words, cwd=self.path, env=self.env, text=True)

    def kvctl(self, command: str) -> str:
        return self.shell(f"kvctl --timeout {PATIENCE}s {command}")

    def start(self, *nodes: int) -> None:
        for node in nodes:
            command = f"kvnode start --node-id {node} --data-dir d{node} --secret-file secret"
            command += f" --listen {self.endpoints[node - 1]} --initial-cluster {self.peers}"
            if self.tls:
                command += f" --cert certs/node-{node}.crt --key certs/node-{node}.key"
                command += " --client-ca certs/ca.crt --peer-ca certs/ca.crt --login-ttl 5s"
            with open(self.path / f"n{node}.log", "ab") as log:
                self.nodes[node] = subprocess.Popen(
                    command.split(), cwd=self.path, env=self.env, stderr=log
                )
        self.await_health()

    def await_health(self) -> None:
        self.shell("until kvctl health >/dev/null 2>&1; do sleep 0.2; done")

    def kill(self, node: int) -> None:
        self.nodes[node].kill()
        self.nodes[node].wait()

    def leader(self, key: str) -> int:
        while not (node := json.loads(self.kvctl(f"locate {key} -o json"))["leader_node_id"]):
            self.await_health()
        return int(node)

    @contextmanager
    def frozen(self) -> Iterator[None]:
        for process in self.nodes.values():
            process.send_signal(signal.SIGSTOP)
            os.waitpid(process.pid, os.WUNTRACED)
        try:
            yield
        finally:
            for process in self.nodes.values():
                process.send_signal(signal.SIGCONT)
            self.await_health()


@contextmanager
def running(
    path: Path, tls: bool = False, size: int = 3, is_direct: bool = False
) -> Iterator[Cluster]:
    """A single node advertises an address that clients can reach only if it `is_direct`."""
    cluster = Cluster(path, tls, size, is_direct)
    try:
        cluster.start(*cluster.ids)
        yield cluster
    finally:
        for node in cluster.nodes:
            cluster.kill(node)
