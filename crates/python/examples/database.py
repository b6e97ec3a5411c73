"""The connection of the example applications.

The client outlasts outages, key rotations and forks by itself. It needs to be replaced only when
its endpoints lead to another cluster.
"""

import logging
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager

import quorate

logging.basicConfig(level=logging.INFO, format="%(asctime)s %(process)d %(message)s")


def connect() -> quorate.Client:
    return quorate.connect(
        os.environ.get("DB_ENDPOINTS", "127.0.0.1:7401"),
        user=os.environ.get("DB_USER"),
        password=os.environ.get("DB_PASSWORD"),
    )


_client = connect()


@contextmanager
def client() -> Iterator[quorate.Client]:
    """Yields the client. If its cluster was replaced, the next block gets a new one."""
    global _client
    used = _client
    try:
        yield used
    except quorate.ClusterReplaced:
        if _client is used:
            _client = connect()
        raise


@contextmanager
def recovering() -> Iterator[None]:
    """Logs a failed request, and pauses before the caller starts over."""
    try:
        yield
    except (quorate.Unavailable, quorate.OutcomeUnknown, quorate.Refused) as error:
        logging.warning("starting over: %s", error)
        time.sleep(0.5)
