"""Measures the rate of puts with the console open, relative to the rate with it closed."""

import json
import statistics
import subprocess
import unittest

from console_case import ConsoleCase
from dev_cluster import BINARIES

PAIRS = 12


class Overhead(ConsoleCase):
    def rate(self, is_open: bool) -> float:
        if is_open:
            self.open("activity", via=1)
            self.sees("Hot keys")
        else:
            self.page.goto("about:blank")
        bench = f"--endpoints 127.0.0.1:{self.cluster.port} bench put --duration 4s -o json"
        report = subprocess.check_output([BINARIES / "kvctl", *bench.split()])
        return json.loads(report)["per_second"]

    def test_measure(self) -> None:
        self.rate(is_open=True)
        ratios = []
        for pair in range(PAIRS):
            # Alternating the order cancels a drift of the machine.
            rates = {it: self.rate(it) for it in (pair % 2 == 0, pair % 2 == 1)}
            ratios.append(rates[True] / rates[False])
            print(f"open {rates[True]:.0f}/s, closed {rates[False]:.0f}/s")
        print("quartiles of the ratio:", *(f"{it:.2f}" for it in statistics.quantiles(ratios)))


if __name__ == "__main__":
    unittest.main()
