"""The keys of the HTTP API."""

import json
from contextlib import closing
from http.client import HTTPConnection
from typing import NamedTuple
from urllib.parse import quote, urlencode

import model
from cells import FENCES
from fixture import Fixture
from model import Response
from rpc import TIMEOUT, Refused


class Reply(NamedTuple):
    status: int
    body: str
    replayed: bool


def request(it: Fixture, method: str, path: str, body: str = "", **query: object) -> Reply:
    headers = {"Authorization": f"Bearer {it.token}"} if it.token else {}
    if it.cell.retry == "idempotency-key":
        headers["Idempotency-Key"] = f"cell-{it.number}"
    match it.condition() if it.cell.api == "rest" else None:
        case "absent", _:
            headers["If-None-Match"] = "*"
        case "present", _:
            headers["If-Match"] = "*"
        case "revision", revision:
            headers["If-Match"] = f'"{revision}"'
    with closing(HTTPConnection(it.address("http"), timeout=2 * TIMEOUT)) as connection:
        url = f"{quote(path)}?{urlencode(query | {'timeout': f'{TIMEOUT}s'})}"
        connection.request(method, url, body or None, headers)
        response = connection.getresponse()
        text = response.read().decode()
    if response.status >= 400 and response.status not in (404, 412):
        raise Refused.of(json.loads(text)["error"])
    return Reply(response.status, text, response.getheader("Quorate-Replayed") == "true")


def send(it: Fixture) -> Response:
    cell, path = it.cell, f"/v1/kv/{it.key}"
    query: dict[str, str] = {"keyspace": it.keyspace}
    if it.ttl() or cell.operation == "expire":
        query["ttl"] = str(it.ttl() or "never")
    query |= {"keep_ttl": "true"} if it.keeps_ttl() else {}
    query |= {"lease": str(it.new_lease)} if cell.expiry == "lease" else {}
    query |= {"ack": cell.ack} if cell.ack != "quorum" else {}
    query |= {"lock": it.lock, "fence": str(it.fence)} if cell.guard in FENCES.split() else {}
    match cell.operation:
        case "get":
            reply = request(it, "GET", path, **query)
            return {"value": reply.body if reply.status == 200 else None}
        case "scan":
            reply = request(it, "GET", "/v1/kv", prefix=it.key, values="true", **query)
            return {"values": [row["value"] for row in json.loads(reply.body)["keys"]]}
        case "delete-prefix":
            reply = request(it, "DELETE", "/v1/kv", prefix=it.key, confirm="true", **query)
            return {"deleted": int(json.loads(reply.body)["deleted"])}
        case "put":
            reply = request(it, "PUT", path, model.new_value(cell), **query)
            found = reply.status == 200
        case "expire":
            reply = request(it, "PATCH", path, **query)
            found = reply.status == 200
        case "delete":
            reply = request(it, "DELETE", path, **query)
            found = json.loads(reply.body).get("found")
        case other:
            raise NotImplementedError(other)
    return {"applied": reply.status != 412, "found": found, "replayed": reply.replayed}
