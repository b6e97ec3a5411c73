"""Runs the named steps, or all of them. See run.sh."""

import os
import sys
import threading
import time
import traceback
from pathlib import Path

import changes
import installations
import lifecycle
import recovery
import syncs
from release import Release
from runner.cluster import Cluster
from runner.pod import now
from writes import Writes

CASES = [*installations.CASES, *changes.CASES, *syncs.CASES, *recovery.CASES]


def abort(failure: threading.ExceptHookArgs) -> None:
    traceback.print_exception(failure.exc_value)
    print(f"error: in the runner: {failure.exc_value!r}")
    os._exit(1)


def prove(cluster: Cluster, wanted: list[str]) -> None:
    steps = [it for it in lifecycle.STEPS if not wanted or it.__name__ in wanted]
    if steps or "install" in wanted:
        release, began = Release(cluster, "q"), time.monotonic()
        lifecycle.install(release)
        passed("install", began)
        writes = Writes(release)
        for step in steps:
            began, is_planned = time.monotonic(), step not in lifecycle.UNPLANNED
            with writes.checked(step.__name__, is_planned) as tally:
                step(release)
            passed(step.__name__, began, tally)
        release.kvctl("verify", "--timeout=2m")
        release.uninstall()
    for case in CASES:
        if not wanted or case.__name__ in wanted:
            began = time.monotonic()
            case(cluster)
            passed(case.__name__, began)


def passed(name: str, began: float, details: object = "") -> None:
    print(f"{now()} {name:32} {time.monotonic() - began:4.0f} s  {details}")


def main() -> None:
    binaries, logs, *wanted = sys.argv[1:]
    known = [it.__name__ for it in (lifecycle.install, *lifecycle.STEPS, *CASES)]
    if set(wanted) - set(known):
        sys.exit(f"error: the steps are {', '.join(known)}")
    threading.excepthook = abort
    cluster = Cluster(Path(binaries), Path(logs))
    try:
        prove(cluster, wanted)
    except Exception as error:
        traceback.print_tb(error.__traceback__)
        for pod in list(cluster.pods.values()):
            print(f"{pod.name}: {pod.readiness or pod.states}")
        for claim in cluster.api.get("persistentvolumeclaims")["items"]:
            print(f"{claim['metadata']['name']}: {claim['status']['phase']}")
        events = (
            f"{it['involvedObject']['name']}: {it['message']}\n"
            for it in cluster.api.get("events")["items"]
        )
        Path(logs, "events.log").write_text("".join(events))
        sys.exit(f"error: {type(error).__name__}: {error}\nThe logs are in {logs}.")


if __name__ == "__main__":
    main()
