"""An operation as a step of a batch or of a transaction."""

import model
from cells import READS
from fixture import Fixture
from model import Response
from rpc import Message, decode, encode

from . import messages


def step(it: Fixture) -> Message:
    keys = {"start": encode(it.key), "end": encode(it.end_of_prefix())}
    put = {"put": {"value": encode(model.new_value(it.cell))}}
    match it.cell.operation:
        case "scan":
            return {"scan": {"range": keys}}
        case "delete-prefix":
            return {"delete_range": keys}
        case "put" | "cas":
            action: Message = put
        case "increment":
            action = {"increment": {"delta": model.DELTA}}
        case other:
            action = {other: {}}
    fields = action | messages.condition(it) | messages.expiry(it)
    return {"key": {"key": encode(it.key), **fields}}


def send(it: Fixture) -> Response:
    is_read = it.cell.operation in READS.split()
    request = {"keyspace": it.keyspace} | ({} if is_read else messages.write_options(it))
    steps = [step(it)]
    if it.cell.api == "cross-txn":
        steps.append({"key": {"key": encode(it.witness), "get" if is_read else "delete": {}}})
    if it.cell.api == "batch":
        [response] = messages.call(it, "Kv/Batch", {"operations": [steps[0]["key"]], **request})
        results = [{"key": result} for result in response["results"]]
    else:
        [response] = messages.call(it, "Txn/Commit", {"program": {"then": steps}, **request})
        results = response.get("result", {}).get("results", [])
    if not response["applied"]:
        return messages.outcome(response)
    match it.cell.operation:
        case "get":
            return {"value": messages.value(results[0]["key"])}
        case "scan":
            return {"values": [decode(row["value"]) for row in results[0]["scan"]["rows"]]}
        case "delete-prefix":
            return messages.outcome(response) | {"deleted": int(results[0]["delete_range"])}
    return messages.outcome(response) | messages.previous(results[0]["key"])
