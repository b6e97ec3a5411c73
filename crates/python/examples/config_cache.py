"""Keeps the settings under `config/` in memory, and prints them whenever they change.

python3 config_cache.py &
kvctl put config/log debug
"""

import json
from collections.abc import Iterator

import database

PREFIX = b"config/"


def follow() -> Iterator[tuple[dict[bytes, bytes], bool]]:
    """Yields the settings and whether they may be outdated, at each change and each second."""
    settings: dict[bytes, bytes] = {}
    while True:
        with database.recovering(), database.client() as db, db.local_copy(PREFIX) as copy:
            while True:
                version, settings = copy.version, copy.snapshot()
                yield settings, copy.stale
                copy.wait_changed(version, timeout=1)
        # The copy has ended, as at a switchover. Old settings are better than none.
        yield settings, True


if __name__ == "__main__":
    last = None
    for settings, stale in follow():
        text = {key.removeprefix(PREFIX).decode(): it.decode() for key, it in settings.items()}
        if (state := {"settings": text, "stale": stale}) != last:
            print(json.dumps(last := state), flush=True)
