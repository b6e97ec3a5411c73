#!/usr/bin/env python3
"""Runs a pairwise sample of operations, APIs and settings on one cluster, and reports every cell
that differs from the model. See docs/internals/contributing.md#pairwise-suite."""

import argparse
import os
import re
import sys
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor

import inventory
import model
import sampling
import testbed
from adapters import ADAPTERS, package
from cells import Cell, Rule
from fixture import Fixture
from model import Response, State
from refusals import REFUSALS, reasons
from rpc import TIMEOUT, Refused

THREADS = 6


class Mismatch(Exception):
    def __init__(self, what: str, wanted: object, got: object) -> None:
        super().__init__(re.sub(r"(.)\1{20,}", r"\1...", f"{what}: expected {wanted}, got {got}"))


def prepare(it: Fixture) -> None:
    it.prepare()
    if it.needs_lock():
        if it.cell.api == "python":
            package.take_lock(it)
        else:
            it.fence = it.acquire(it.lock, it.new_lease)
        if it.cell.guard == "old-fence":
            it.pass_lock_on()


def check_response(what: str, wanted: Response, got: Response) -> None:
    if any(got[name] != wanted[name] for name in got.keys() & wanted.keys()):
        raise Mismatch(what, wanted, got)


def check_state(it: Fixture, wanted: State, patience: float = 0) -> None:
    deadline = time.monotonic() + patience
    while (got := it.state()) != wanted:
        if time.monotonic() >= deadline:
            raise Mismatch("the state afterwards", wanted, got)
        time.sleep(0.02)


def check(it: Fixture) -> None:
    cell, send = it.cell, ADAPTERS[it.cell.api]
    refusals = [refusal for refusal in REFUSALS if refusal.matches(cell)]
    listed = " or ".join(f"{'/'.join(one.reasons)} ({one.why})" for one in refusals)
    response, state = model.expected(cell)
    try:
        got = send(it)
    except Refused as refused:
        if refused.reason not in reasons(cell):
            raise Mismatch("the response", listed or response, refused) from None
        return check_state(it, model.before(cell))
    if refusals:
        raise Mismatch("the response", listed, got)
    check_response("the response", response | {"replayed": False}, got)
    # No read sees an early write until it has committed.
    check_state(it, state, TIMEOUT if model.may_answer_early(cell) else 0)
    if cell.retry != "none":
        written = it.appended, it.revision()
        check_response("the repeat", response | {"replayed": True}, send(it))
        check_state(it, state)
        if (again := (it.appended, it.revision())) != written:
            raise Mismatch("the key and revision after the repeat", written, again)


def run(cells: list[Cell]) -> list[str]:
    failures: dict[Cell, str] = {}

    def each(step: Callable[[Fixture], None], fixtures: Iterable[Fixture]) -> None:
        def attempt(it: Fixture) -> None:
            try:
                step(it)
            except Mismatch as mismatch:
                failures[it.cell] = str(mismatch)
            except Exception as error:
                failures[it.cell] = f"{step.__name__} failed: {error!r}"

        with ThreadPoolExecutor(THREADS) as threads:
            threads.map(attempt, [it for it in fixtures if it.cell not in failures])

    with testbed.running() as cluster:
        fixtures = [Fixture(cluster, cell, number) for number, cell in enumerate(cells)]
        without_user = [it for it in fixtures if it.cell.user == "off"]
        with_user = [it for it in fixtures if it.cell.user != "off"]
        # Leases and client sessions belong to the user who creates them, if there is one.
        each(prepare, without_user)
        cluster.administer("auth enable")
        each(prepare, with_user)
        cluster.enter_modes()
        each(check, with_user)
        cluster.administer("auth disable")
        each(check, without_user)
    return [f"{cell}\n    {failure}" for cell, failure in failures.items()]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("only", nargs="*", metavar="DIMENSION=VALUE,...", help="sample only these")
    parser.add_argument("--samples", type=int, default=1, help="run this many samples at once")
    parser.add_argument("--check", action="store_true", help="only check that nothing is missing")
    arguments = parser.parse_args()
    try:
        chosen = dict(it.replace(",", " ").partition("=")[::2] for it in arguments.only)
        domains = sampling.within(sampling.EVERYTHING, Rule("Selected", **chosen).values)
    except ValueError as error:
        parser.error(str(error))
    seed = int(os.environ.get("QUORATE_SEED", "1"))
    samples = [sampling.sample(domains, seed + number) for number in range(arguments.samples)]
    cells = list(dict.fromkeys(cell for sample in samples for cell in sample))
    failures = [] if chosen else [*inventory.gaps(), *sampling.gaps(cells)]
    if not arguments.check:
        if package.quorate is None and "python" in domains["api"]:
            if os.environ.get("QUORATE_REQUIRE") == "all":
                parser.error("api=python needs the package quorate, and QUORATE_REQUIRE=all")
            print("skipped: api=python: needs the package quorate")
            cells = [cell for cell in cells if cell.api != "python"]
        failures += run(cells) if cells else ["no feasible cell has these values"]
    print(*sorted(failures), sep="\n", end="\n" if failures else "")
    print(f"QUORATE_SEED={seed}: {len(cells)} cells, {len(failures)} failures")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
