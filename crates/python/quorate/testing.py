"""Fixtures for tests of programs that use Quorate. Enable them in `conftest.py`::

    pytest_plugins = ["quorate.testing"]

`kvnode` must be in the directory that QUORATE_BIN_DIR names, or else in the PATH.
"""

import os
import shutil
import socket
import subprocess
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

# The package does not depend on pytest, so a type checker may lack it.
import pytest  # type: ignore[import-not-found, unused-ignore]

from ._blocking._client import Client
from ._blocking._connect import connect
from ._errors import Unavailable

__all__ = ["quorate_db", "quorate_endpoint", "quorate_keyspace"]

_TIMEOUT = 60
# Another process can take a free port before the node does.
_STARTS_MAX = 3


@pytest.fixture(scope="session")  # type: ignore[untyped-decorator, unused-ignore]
def quorate_endpoint(tmp_path_factory: Any) -> Iterator[str]:
    """The address of a single node on a free port, which all tests of a pytest run share."""
    for _ in range(_STARTS_MAX):
        directory = tmp_path_factory.mktemp("kvnode")
        with socket.create_server(("127.0.0.1", 0)) as probe:
            endpoint = f"127.0.0.1:{probe.getsockname()[1]}"
        with _node(directory, endpoint) as node:
            if _serves(node, endpoint):
                yield endpoint
                return
    raise RuntimeError(f"kvnode did not start:\n{(directory / 'log').read_text()}")


@pytest.fixture  # type: ignore[untyped-decorator, unused-ignore]
def quorate_keyspace(quorate_endpoint: str) -> Iterator[str]:
    """The name of an empty keyspace, which is dropped after the test."""
    with connect(quorate_endpoint, timeout=_TIMEOUT) as db:
        db.create_keyspace(name := f"test-{uuid.uuid4().hex}", shards=1)
        yield name
        db.drop_keyspace(name, missing_ok=True)


@pytest.fixture  # type: ignore[untyped-decorator, unused-ignore]
def quorate_db(quorate_endpoint: str, quorate_keyspace: str) -> Iterator[Client]:
    """A blocking client for `quorate_keyspace`."""
    with connect(quorate_endpoint, keyspace=quorate_keyspace, timeout=_TIMEOUT) as db:
        yield db


@contextmanager
def _node(directory: Path, endpoint: str) -> Iterator[subprocess.Popen[bytes]]:
    program = shutil.which("kvnode", path=os.environ.get("QUORATE_BIN_DIR"))
    if program is None:
        raise FileNotFoundError("kvnode is missing; set QUORATE_BIN_DIR, or add it to the PATH")
    command = [program, "start", "--data-dir", str(directory / "data"), "--listen", endpoint]
    command += ["--shards", "1", "--default-retention", "10m", "--exit-with-parent"]
    # A developer's own settings must not point the node at real data or a real cluster.
    env = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
    with (
        open(directory / "log", "wb") as log,
        subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=log, stderr=log) as node,
    ):
        try:
            yield node
        finally:
            node.kill()


def _serves(node: subprocess.Popen[bytes], endpoint: str) -> bool:
    deadline = time.monotonic() + _TIMEOUT
    while node.poll() is None and time.monotonic() < deadline:
        with suppress(Unavailable), connect(endpoint, timeout=1) as db:
            db.get("ready")
            return node.poll() is None
    return False
