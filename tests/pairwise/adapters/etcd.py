"""etcd's API, in which a condition makes a request a transaction."""

import model
import rpc
from fixture import Fixture
from model import Response
from rpc import Message, Refused, decode, encode

# etcd's clients tell errors apart by their texts.
REASONS = {
    "etcdserver: user name is empty": "UNAUTHENTICATED",
    "etcdserver: permission denied": "PERMISSION_DENIED",
    "in read-only mode": "WRONG_MODE",
    "in standby mode": "WRONG_MODE",
}


def call(it: Fixture, path: str, **request: object) -> Message:
    try:
        address = it.address(it.keyspace)
        return next(rpc.stream(address, it.token, f"etcdserverpb.{path}", request))
    except Refused as refused:
        reasons = (reason for text, reason in REASONS.items() if text in str(refused))
        raise Refused(next(reasons, refused.reason), str(refused)) from None


def write(it: Fixture, method: str, field: str, **request: object) -> Message | None:
    """Returns None if the condition is false."""
    match it.condition():
        case "absent", _:
            compare: Message = {"target": "CREATE", "create_revision": 0}
        case "present", _:
            compare = {"target": "CREATE", "result": "GREATER", "create_revision": 0}
        case "revision", revision:
            compare = {"target": "MOD", "mod_revision": revision}
        case "value", str(value):
            compare = {"target": "VALUE", "value": encode(value)}
        case _:
            return call(it, f"KV/{method}", **request)
    compare["key"] = encode(it.key)
    done = call(it, "KV/Txn", compare=[compare], success=[{f"request_{field}": request}])
    return done["responses"][0][f"response_{field}"] if done["succeeded"] else None


def value(response: Message) -> str | None:
    return decode(response["kvs"][0]["value"]) if response["kvs"] else None


def send(it: Fixture) -> Response:
    key, end = encode(it.key), encode(it.end_of_prefix())
    match it.cell.operation:
        case "get":
            return {"value": value(call(it, "KV/Range", key=key))}
        case "multi-get":
            ranges = [{"request_range": {"key": one}} for one in (key, encode(it.witness))]
            responses = call(it, "KV/Txn", success=ranges)["responses"]
            return {"values": [value(one["response_range"]) for one in responses]}
        case "scan":
            rows = call(it, "KV/Range", key=key, range_end=end)["kvs"]
            return {"values": [decode(row["value"]) for row in rows]}
        case "stream-scan":
            rows = call(it, "KV/RangeStream", key=key, range_end=end)["range_response"]["kvs"]
            return {"values": [decode(row["value"]) for row in rows]}
        case "put" | "cas":
            new = encode(model.new_value(it.cell))
            lease = it.new_lease if it.cell.expiry == "lease" else 0
            return {"applied": bool(write(it, "Put", "put", key=key, value=new, lease=lease))}
        case "delete":
            done = write(it, "DeleteRange", "delete_range", key=key)
            return {"applied": bool(done), "found": bool(done and int(done["deleted"]))}
        case "delete-prefix":
            return {"deleted": int(call(it, "KV/DeleteRange", key=key, range_end=end)["deleted"])}
        case "renew":
            return {"applied": int(call(it, "Lease/LeaseKeepAlive", ID=it.old_lease)["TTL"]) > 0}
        case "revoke":
            return {"applied": bool(call(it, "Lease/LeaseRevoke", ID=it.old_lease))}
    raise NotImplementedError(it.cell.operation)
