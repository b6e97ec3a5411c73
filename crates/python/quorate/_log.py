"""Passes the native log to `logging`, also while the program makes no call."""

import atexit
import logging
import os
import selectors
import threading

from . import _gevent
from ._native import Log, Port

logger = logging.getLogger("quorate")


class Relay:
    """The thread, or under gevent the greenlet, that logs for the clients of one process."""

    def __init__(self) -> None:
        self.pid, self.port = os.getpid(), Port()
        self.log, self.busy = Log(self.port), threading.Lock()
        self.has_stopped = False

    def run(self) -> None:
        while not self.has_stopped:
            self.wait()
            # Unlike a thread, a greenlet survives a fork, where the port is still the parent's.
            if self.pid != os.getpid():
                return
            self.flush()

    def wait(self) -> None:
        if _gevent.is_patched("threading"):
            _gevent.wait_in_background(self.port)
            return
        with selectors.PollSelector() as selector:
            selector.register(self.port.fileno(), selectors.EVENT_READ)
            selector.select()

    def flush(self, *, is_last: bool = False) -> None:
        with self.busy:
            if not self.has_stopped:
                self.port.drain()
                for is_warning, line in self.log.drain():
                    logger.log(logging.WARNING if is_warning else logging.INFO, "%s", line)
            self.has_stopped |= is_last


_relays: dict[int, Relay] = {}


def native_log() -> Log:
    """Returns the log of this process, and starts its relay at the first call."""
    if (pid := os.getpid()) not in _relays:
        relay = Relay()
        if _relays.setdefault(pid, relay) is relay:
            threading.Thread(target=relay.run, name="quorate-log", daemon=True).start()
    return _relays[pid].log


@atexit.register
def _stop() -> None:
    # A daemon thread that is writing to stderr would abort the interpreter's shutdown.
    if relay := _relays.get(os.getpid()):
        relay.flush(is_last=True)
