"""Commands, threads and waiting."""

import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

Json = dict[str, Any]

# On a tmpfs that only the test's mount namespace has.
STATE = Path("/run/proof")


class CommandFailed(Exception):
    pass


def run(*command: str | Path, stdin: str = "") -> str:
    done = subprocess.run(command, input=stdin, capture_output=True, text=True)
    if done.returncode != 0:
        # The description of a container is long, and ends with its arguments.
        line = " ".join(map(str, command)).replace("\n", " ")[-160:]
        raise CommandFailed(f"{line}:\n{done.stdout}{done.stderr}")
    return done.stdout


def refused(reason: str, action: Callable[..., object], *arguments: object) -> None:
    try:
        action(*arguments)
    except CommandFailed as error:
        assert reason in str(error).partition("\n")[2], f"expected {reason!r}: {error}"
    else:
        raise AssertionError(f"{arguments} should have failed with {reason!r}")


def spawn(function: Callable[..., object], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def pressure() -> str:
    return subprocess.getoutput("grep -s ^some /proc/pressure/*")


def until(what: str, condition: Callable[[], object], seconds: float = 240) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"waited {seconds} s until {what}; {pressure()}"
        time.sleep(0.5)
