"""One function for each API, which sends a cell's request and describes the response.

An adapter passes on every option of its cell, even one that the API lacks, so that the refusal
comes from the product. It raises `Refused` if the request fails.
"""

from collections.abc import Callable

from fixture import Fixture
from model import Response

from . import etcd, kvctl, methods, package, programs, rest

ADAPTERS: dict[str, Callable[[Fixture], Response]] = {
    "grpc": methods.send,
    "pipeline": methods.send,
    "json": methods.send,
    "batch": programs.send,
    "txn": programs.send,
    "cross-txn": programs.send,
    "rest": rest.send,
    "etcd": etcd.send,
    "kvctl": kvctl.send,
    "python": package.send,
}
