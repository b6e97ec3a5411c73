"""Runs the examples of the manual that need the package."""

import re

import pytest
from cluster import REPOSITORY, Cluster

BLOCK = re.compile(r"^(?:<!-- not run: ([^\n]*) -->\n+)?```(\w+)\n(.*?)^```", re.M | re.S)
PAGES = ["python", "keyspaces", "transactions", "expiry", "watch", "leases", "crdt", "recipes"]


@pytest.mark.parametrize("page", PAGES)
def test_page(cluster: Cluster, page: str) -> None:
    text = (REPOSITORY / "docs" / f"{page}.md").read_text()
    text = text.replace("127.0.0.1:7401", cluster.endpoints[0])
    files, commands = [], []
    for reason, language, block in BLOCK.findall(text):
        if language == "python":
            files.append(block.split()[1])
            (cluster.path / files[-1]).write_text(block)
        elif reason == "needs the Python package":
            for step in re.split(r"^\$ ", block, flags=re.M)[1:]:
                command, _, expected = step.partition("\n")
                commands.append(command)
                output = cluster.shell(command)
                pattern = re.escape(expected).replace(re.escape("..."), ".*")
                assert not expected or re.fullmatch(pattern, output), command
    assert files
    # A program without a transcript checks its own results.
    for file in files:
        if not any(file in command for command in commands):
            cluster.shell(f"python3 {file}")
