"""Writes and watches that are repeated through nginx while nodes are killed."""

import http.client
import itertools
import json
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import test_proxy
from dev_cluster import PATIENCE_S, encoded, until
from nginx import Nginx

# As the manual advises if every write has a key.
REPEATS = [
    ("proxy_next_upstream off;", ""),
    ("proxy_buffering off;", "proxy_buffering off; proxy_next_upstream error non_idempotent;"),
]
# Otherwise a restarted node would have no requests when it is killed again.
NO_BACKOFF = (":7480;", ":7480 max_fails=0;")
OPEN_SOURCE = """(url) => {
    const seen = window.seen = { values: [], opened: 0, errors: 0 };
    window.source = new EventSource(url);
    source.addEventListener("progress", () => seen.opened++);
    source.onerror = () => seen.errors++;
    source.onmessage = (event) =>
        seen.values.push(...JSON.parse(event.data).changes.map((change) => change.value));
}"""


class Writer:
    """Sends each write until it has a result."""

    def __init__(self, proxy: Nginx) -> None:
        self.proxy = proxy
        self.stopped = threading.Event()
        self.numbers: list[int] = []
        self.replayed: list[str] = []

    def send(
        self, method: str, path: str, body: bytes, key: str, **headers: str
    ) -> tuple[http.client.HTTPResponse, bytes]:
        deadline = time.monotonic() + PATIENCE_S
        while True:
            with self.proxy.send(method, path, body, Idempotency_Key=key, **headers) as response:
                content = response.read()
            if response.status < 500:
                return response, content
            assert time.monotonic() < deadline, content
            time.sleep(0.05)

    def run(self, worker: int) -> None:
        increment = json.dumps({"key": encoded("count"), "delta": 1}).encode()
        for turn in itertools.count():
            if self.stopped.is_set():
                return
            key = f"{worker}-{turn}"
            created, body = self.send("PUT", test_proxy.KEYS + key, b"", key, If_None_Match="*")
            assert created.status == 201, body
            added, body = self.send("POST", "/quorate/v1/rpc/Kv/Increment", increment, f"{key}+")
            assert added.status == 200, body
            result = json.loads(body)
            self.numbers.append(int(result["number"]))
            if result["replayed"] or created.headers["Quorate-Replayed"]:
                self.replayed.append(key)


class Retries(test_proxy.ProxyCase):
    def restart(self, node: int, meanwhile: Callable[[], None]) -> None:
        def status() -> int | None:
            with suppress(OSError):
                return self.cluster.http("GET", "/servingz", via=node)[0]
            return None

        self.cluster.command(f"kill {node}")
        until(lambda: status() is None, "the node's end")
        meanwhile()
        self.cluster.command(f"start {node}")
        until(lambda: status() == 200, "the node's return")

    def test_writes_with_a_key_count_once(self) -> None:
        writer = Writer(self.proxy(*REPEATS, NO_BACKOFF))
        with ThreadPoolExecutor(12) as pool:
            workers = [pool.submit(writer.run, worker) for worker in range(12)]

            def await_writes() -> None:
                goal = len(writer.numbers) + 50
                until(
                    lambda: len(writer.numbers) >= goal or any(it.done() for it in workers),
                    "further writes",
                )

            try:
                # Only a kill between a commit and its response tests the key.
                for kills in range(30):
                    if kills >= 6 and len(writer.replayed) >= 3:
                        break
                    await_writes()
                    self.restart(kills % 3 + 1, await_writes)
            finally:
                writer.stopped.set()
            for worker in workers:
                worker.result()
        count = len(writer.numbers)
        self.assertGreaterEqual(len(writer.replayed), 3)
        self.assertEqual(sorted(writer.numbers), list(range(1, count + 1)))
        self.assertEqual(self.cluster.get("count")["value"], encoded(str(count)))

    def test_event_source_outlasts_all_nodes_and_stops_at_the_end(self) -> None:
        self.cluster.kvctl("keyspace create events --shards 1 --retention 10m")
        site = self.before_location("location = /site { default_type text/html; return 200 site; }")
        self.page.goto(f"{self.proxy(site).url}/site")
        url = "/quorate/v1/watch?keyspace=events"
        start = self.cluster.rpc("History/Cut", keyspace="events")["time"]

        def await_page(condition: str) -> None:
            until(lambda: self.page.evaluate(condition), condition)

        self.page.evaluate(OPEN_SOURCE, url)
        await_page("seen.opened")
        self.cluster.put("city", "Zürich", keyspace="events")
        await_page("seen.values.length")
        self.cluster.command("kill 1", "kill 2", "kill 3")
        await_page("seen.errors >= 3")
        self.cluster.command("start 1", "start 2", "start 3")
        self.cluster.await_health()
        self.cluster.put("city", "Bern", keyspace="events")
        await_page("seen.values.length > 1")
        self.assertEqual(self.page.evaluate("source.close(), seen.values"), ["Zürich", "Bern"])

        end = self.cluster.rpc("History/Cut", keyspace="events")["time"]
        self.page.evaluate(OPEN_SOURCE, f"{url}&after={start}&until={end}")
        await_page("source.readyState === EventSource.CLOSED")
        self.assertEqual(self.page.evaluate("seen.values"), ["Zürich", "Bern"])
