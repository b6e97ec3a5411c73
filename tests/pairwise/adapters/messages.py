"""The fields that the native API's requests and responses have in common."""

import rpc
from cells import FENCES
from fixture import Fixture
from model import Response
from rpc import Message, decode, encode


def call(it: Fixture, path: str, request: Message) -> list[Message]:
    return list(rpc.stream(it.address("grpc"), it.token, path, request))


def condition(it: Fixture, field: str = "condition") -> Message:
    match it.condition():
        case "value", str(value):
            return {field: {"value": encode(value)}}
        case "present", _:
            return {field: {"revision_not_in": {"revisions": [0]}}}
        case kind, operand:
            return {field: {kind: operand}}
    return {}


def expiry(it: Fixture) -> Message:
    fields: Message = {"ttl": f"{it.ttl()}s"} if it.ttl() else {}
    fields |= {"keep_ttl": True} if it.keeps_ttl() else {}
    return fields | ({"lease_id": it.new_lease} if it.cell.expiry == "lease" else {})


def write_options(it: Fixture) -> Message:
    fields: Message = {"ack": f"ACK_LEVEL_{it.cell.ack.upper()}"}
    if it.cell.guard in FENCES.split():
        fields |= {"lock": encode(it.lock), "fence": it.fence}
    if it.cell.retry == "session":
        fields["session"] = {"id": it.session, "sequence": 1, "answered_below": 1}
    if it.cell.retry == "idempotency-key" and it.cell.api != "json":
        fields["session"] = {"idempotency_key": f"cell-{it.number}"}
    return fields


def value(result: Message) -> str | None:
    return decode(result["value"]) if result["found"] else None


def outcome(response: Message) -> Response:
    ack = response["receipt"]["ack"].removeprefix("ACK_LEVEL_").lower()
    return {"applied": response.get("applied", True), "replayed": response["replayed"], "ack": ack}


def previous(result: Message) -> Response:
    return {"found": result["found"], "number": int(result.get("number", 0))}
