"""kvctl's command for each operation, with its exit code and JSON output."""

import json
import re
from base64 import b64decode

import model
from cells import FENCES, WRITES
from fixture import Fixture
from model import Response
from rpc import Message, Refused


def flags(it: Fixture) -> list[str]:
    cell, words = it.cell, []
    match it.condition(), cell.operation:
        case ("absent", _), _:
            words += ["--absent" if cell.operation == "cas" else "--if-absent"]
        case ("present", _), _:
            words += ["--if-present"]
        case ("revision", revision), "cas":
            words += [f"--expect-revision={revision}"]
        case ("value", value), "cas":
            words += [f"--expect={value}"]
        case (kind, operand), _:
            words += [f"--if-{kind}={operand}"]
    words += [f"--ttl={it.ttl()}s"] if it.ttl() and cell.operation != "expire" else []
    words += ["--keep-ttl"] if it.keeps_ttl() else []
    words += [f"--lease={it.new_lease}"] if cell.expiry == "lease" else []
    words += [f"--lock={it.lock}", f"--fence={it.fence}"] if cell.guard in FENCES.split() else []
    words += [f"--ack={cell.ack}"] if cell.operation in WRITES.split() else []
    words += [f"--write-id={b64decode(it.session).hex()}/1"] if cell.retry == "session" else []
    return words


def run(it: Fixture, *words: str) -> tuple[bool, list[Message]]:
    """Returns whether the exit code is 0 rather than 1, and the lines of the output."""
    done = it.testbed.kvctl(it.token, f"--keyspace={it.keyspace}", "-ojson", *words, *flags(it))
    if done.returncode not in (0, 1):
        named = re.search(r'"reason":"(\w+)"', done.stderr + done.stdout)
        unnamed = "USAGE" if done.returncode == 2 else f"exit code {done.returncode}"
        raise Refused(named[1] if named else unnamed, done.stderr)
    return done.returncode == 0, [json.loads(line) for line in done.stdout.splitlines()]


def send(it: Fixture) -> Response:
    key, new = it.key, model.new_value(it.cell)
    match it.cell.operation:
        case "get":
            found, rows = run(it, "get", key)
            return {"value": rows[0]["value"] if found else None}
        case "multi-get":
            return {"values": [row.get("value") for row in run(it, "get", key, it.witness)[1]]}
        case "scan":
            return {"values": [row["value"] for row in run(it, "scan", key)[1] if "value" in row]}
        case "put":
            return outcome(*run(it, "put", key, new))
        case "cas":
            return outcome(*run(it, "cas", key, f"--value={new}"))
        case "increment":
            return outcome(*run(it, "incr", key, str(model.DELTA)))
        case "expire":
            return {"changed": run(it, "expire", key, f"{it.ttl()}s" if it.ttl() else "never")[0]}
        case "delete":
            return outcome(*run(it, "del", key))
        case "delete-prefix":
            return {"deleted": len(run(it, "del", f"--prefix={key}", "--yes")[1])}
        case "append":
            applied, rows = run(it, "append", new)
            it.appended = rows[0]["key"]
            return outcome(applied, rows)
        case "renew":
            return {"applied": run(it, "lease", "keep-alive", str(it.old_lease), "--once")[0]}
        case "revoke":
            return {"applied": run(it, "lease", "revoke", str(it.old_lease))[0]}
        case "lock":
            return {"applied": run(it, "lock", key, "--no-wait", "--", "true")[0]}
        case "crdt-add":
            return {"applied": run(it, "incr", key, str(model.DELTA))[0]}
        case "crdt-read":
            found, rows = run(it, "get", key)
            return {"number": rows[0]["number"] if found else 0}
    raise NotImplementedError(it.cell.operation)


def outcome(applied: bool, rows: list[Message]) -> Response:
    [row] = rows
    fields = ["found", "number", "replayed"]
    reported = {name: row[name] for name in fields if name in row}
    return {"applied": applied, "ack": row["receipt"]["ack"], **reported}
