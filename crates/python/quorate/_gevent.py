"""Waits for native calls in a greenlet. Nothing here imports gevent unless the program has."""

import itertools
import os
import sys
from contextlib import closing
from typing import Any

from ._native import Call, Port


def is_patched(module: str) -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched(module))


def must_yield() -> bool:
    """Returns whether blocking this thread would stop other greenlets."""
    if (gevent := sys.modules.get("gevent")) is None:
        return False
    current = gevent.getcurrent()
    if isinstance(current, gevent.Greenlet):
        return True
    # The hub runs callbacks, and cannot yield to itself.
    return (is_patched("socket") or is_patched("threading")) and current is not gevent.get_hub()


class Dispatcher:
    """Wakes the greenlets of one hub in one process."""

    def __init__(self, hub: Any) -> None:
        self.pid, self.port, self.ids = os.getpid(), Port(), itertools.count()
        self.waiting: dict[int, Any] = {}
        self.watcher = hub.loop.io(self.port.fileno(), 1)

    def wait(self, call: Call[object], waiter: Any) -> None:
        self.waiting[call_id := next(self.ids)] = waiter
        try:
            self.watcher.start(self.wake)
            call.notify(self.port, call_id)
            waiter.get()
        finally:
            del self.waiting[call_id]
            # An active watcher would keep the hub from ever running out of work.
            if not self.waiting:
                self.watcher.stop()

    def wake(self) -> None:
        # A fork shares the port with its parent, whose signals it must not take.
        for call_id in self.port.drain() if self.pid == os.getpid() else list(self.waiting):
            if waiter := self.waiting.get(call_id):
                waiter.switch(None)


def wait(call: Call[object]) -> None:
    """Yields until the call is done, or the process turns out to be a fork."""
    gevent = sys.modules["gevent"]
    hub = gevent.get_hub()
    dispatcher = getattr(hub, "quorate_dispatcher", None)
    if dispatcher is None or dispatcher.pid != os.getpid():
        dispatcher = hub.quorate_dispatcher = Dispatcher(hub)
    dispatcher.wait(call, gevent.hub.Waiter(hub))


def wait_in_background(port: Port) -> None:
    """Yields until the port is readable. Like a daemon thread, it keeps no program running."""
    hub = sys.modules["gevent"].get_hub()
    with closing(hub.loop.io(port.fileno(), 1)) as watcher:
        watcher.ref = False
        hub.wait(watcher)
