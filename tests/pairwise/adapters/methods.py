"""The method for each operation: as a gRPC call, in a pipeline, or as JSON over HTTP."""

import json
import re

import model
from fixture import Fixture
from model import Response
from rpc import TIMEOUT, Message, Refused, decode, encode

from . import messages, rest
from .messages import condition, expiry, value, write_options


def call(it: Fixture, path: str, **request: object) -> list[Message]:
    request["keyspace"] = it.keyspace
    if it.cell.api == "json":
        return [json.loads(rest.request(it, "POST", f"/v1/rpc/{path}", json.dumps(request)).body)]
    if it.cell.api == "grpc":
        return messages.call(it, path, request)
    field = re.sub("(?<=.)([A-Z])", r"_\1", path.removeprefix("Kv/")).lower()
    operation = {"id": 1, "timeout": f"{TIMEOUT}s", field: request}
    frames = messages.call(it, "Kv/Pipeline", {"operations": [operation]})
    [answer] = [answer for frame in frames for answer in frame["answers"]]
    if "failure" in answer:
        raise Refused.of(answer["failure"])
    return [answer[field]]


def write(it: Fixture, method: str, **request: object) -> Response:
    [response] = call(it, f"Kv/{method}", **request, **expiry(it), **write_options(it))
    if method == "Append":
        it.appended = decode(response["key"])
        return messages.outcome(response)
    return messages.outcome(response) | messages.previous(response)


def unlock(it: Fixture, fence: int) -> bool:
    return call(it, "Locks/ReleaseLock", key=encode(it.key), fence=fence)[0]["released"]


def send(it: Fixture) -> Response:
    key, new = encode(it.key), encode(model.new_value(it.cell))
    match it.cell.operation:
        case "get":
            return {"value": value(call(it, "Kv/Get", key=key)[0])}
        case "multi-get":
            parts = call(it, "Kv/MultiGet", keys=[key, encode(it.witness)])
            return {"values": [value(result) for part in parts for result in part["results"]]}
        case "scan":
            parts = call(it, "Kv/Scan", prefix=key)
            return {"values": [decode(row["value"]) for part in parts for row in part["rows"]]}
        case "put":
            return write(it, "Put", key=key, value=new, **condition(it))
        case "cas":
            return write(it, "CompareAndSet", key=key, value=new, **condition(it, "expect"))
        case "increment":
            return write(it, "Increment", key=key, delta=model.DELTA, **condition(it))
        case "expire":
            return write(it, "Expire", key=key, **condition(it))
        case "delete":
            return write(it, "Delete", key=key, **condition(it))
        case "append":
            return write(it, "Append", value=new)
        case "renew":
            return {"applied": bool(call(it, "Leases/KeepAlive", ids=[it.old_lease])[0]["renewed"])}
        case "revoke":
            return {"applied": call(it, "Leases/RevokeLease", id=it.old_lease)[0]["found"]}
        case "lock":
            [got] = call(it, "Locks/AcquireLock", key=key, lease_id=it.new_lease)
            return {"applied": got["acquired"] and unlock(it, got["holder"]["fence"])}
        case "unlock":
            return {"applied": unlock(it, it.own_fence)}
        case "crdt-add":
            call(it, "Crdt/Update", key=key, changes=[{"increment": model.DELTA}])
            return {"applied": True}
        case "crdt-read":
            [read] = call(it, "Crdt/Read", key=key)
            return {"number": int(read.get("value", {}).get("counter", {}).get("value", 0))}
    raise NotImplementedError(it.cell.operation)
