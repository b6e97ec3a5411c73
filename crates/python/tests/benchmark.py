"""Compares the put rates of quorate.aio and grpc.aio stubs, in alternating trials on one cluster.

The stubs use no write sessions, which favours them. They run with one channel and with one for
each node, and the better rate of each round counts.
"""

import argparse
import asyncio
import importlib
import itertools
import os
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from cluster import generate_stubs, running

import quorate

Put = Callable[[bytes, bytes], Awaitable[object]]


async def trial(put: Put, options: argparse.Namespace) -> tuple[float, float]:
    """Returns puts per second, and this process's microseconds of CPU per put."""
    value, numbers = os.urandom(options.value_bytes), itertools.count()
    began, cpu = time.monotonic(), time.process_time()

    async def work() -> None:
        while time.monotonic() < began + options.seconds:
            await put(b"key/%d" % (next(numbers) % 10_000), value)

    await asyncio.gather(*(work() for _ in range(options.concurrency)))
    puts = next(numbers)
    return puts / (time.monotonic() - began), (time.process_time() - cpu) / puts * 1e6


def stubs(endpoints: list[str]) -> Put:
    modules = "grpc.aio", "quorate.v1.kv_pb2", "quorate.v1.kv_pb2_grpc"
    grpc, messages, services = map(importlib.import_module, modules)
    direct = [("grpc.enable_http_proxy", 0)]
    nodes = itertools.cycle([services.KvStub(grpc.insecure_channel(e, direct)) for e in endpoints])
    return lambda key, value: next(nodes).Put(messages.PutRequest(key=key, value=value))


async def compare(endpoints: list[str], options: argparse.Namespace) -> None:
    async with quorate.aio.connect(endpoints) as db:
        clients: list[tuple[str, Put]] = [
            ("quorate.aio", db.put),
            ("grpc.aio, 1 channel", stubs(endpoints[:1])),
            ("grpc.aio, 3 channels", stubs(endpoints)),
        ]
        ratios = []
        for number in range(options.rounds + 1):
            rates = {}
            for name, put in clients:
                rates[name], cpu = await trial(put, options)
                print(f"{number or 'warm-up':<8}{name:22}{rates[name]:7.0f}/s{cpu:6.0f} µs of CPU")
            ratios.append(rates.pop("quorate.aio") / max(rates.values()))
            clients.reverse()
    del ratios[0]
    print(f"ratio: median {statistics.median(ratios):.2f}, {min(ratios):.2f} to {max(ratios):.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--concurrency", type=int, default=64)
    parser.add_argument("--value-bytes", type=int, default=1024)
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--seconds", type=float, default=3)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, running(Path(directory)) as cluster:
        generate_stubs(cluster.path)
        quorate.__path__.append(str(cluster.path / "quorate"))
        asyncio.run(compare(cluster.endpoints, options))


if __name__ == "__main__":
    main()
