"""The keys, leases and lock of one cell. It writes and inspects them with gRPC, as root."""

import time
from itertools import count

import model
import rpc
from cells import FENCES, Cell
from model import Key, State
from refusals import NO_LEASES
from rpc import Message, Refused, decode, encode
from testbed import NODES, Testbed


class Fixture:
    def __init__(self, testbed: Testbed, cell: Cell, number: int) -> None:
        self.testbed, self.cell, self.number = testbed, cell, number
        self.keyspace = f"{cell.keyspace}-{cell.mode}"
        self.token = testbed.tokens.get(cell.user)
        self.has_leases = cell.keyspace not in NO_LEASES.split()
        # `de` and `us` are on different shards of the list and the range keyspace.
        self.key, self.lock = f"de/{number}/key", f"us/{number}/lock"
        self.witness = ""
        self.appended: str | None = None
        # A keyspace without leases must refuse these whatever their value.
        self.old_lease = self.new_lease = self.fence = self.own_fence = 1
        self.session = ""
        self.rows: dict[str, Message] = {}

    def address(self, listener: str) -> str:
        """The cells take turns at the nodes, so that leaders and followers get requests."""
        return self.testbed.addresses[listener][self.number % len(NODES)]

    def call(self, path: str, user: str = "root", **request: object) -> Message:
        return self.testbed.call(path, {"keyspace": self.keyspace, **request}, user)

    def prepare(self) -> None:
        cell = self.cell
        user = cell.user if cell.user in ("owner", "writer") else "root"
        if self.has_leases:
            grants = [self.call("Leases/GrantLease", user, ttl="3600s") for _ in range(2)]
            self.old_lease, self.new_lease = (int(it["lease"]["id"]) for it in grants)
        if cell.retry == "session":
            # Users without `write` cannot open one, and must be refused before it matters.
            user = cell.user if cell.user == "other" else user
            plain = self.keyspace.replace("crdt", "hash")
            self.session = self.call("Kv/OpenSession", user, keyspace=plain)["session_id"]
        if cell.keyspace == "crdt":
            if cell.state != "absent":
                change = {"increment": model.old_value(cell)}
                copies = {"rule": "COPIES_RULE_ALL"}
                self.call("Crdt/Update", key=encode(self.key), changes=[change], copies=copies)
            self.witness = f"us/{self.number}/witness"
            return
        self.prepare_keys()
        self.rows = {key: self.call("Kv/Get", key=encode(key)) for key in (self.key, self.witness)}

    def prepare_keys(self) -> None:
        state, value = self.cell.state, model.old_value(self.cell)
        options: Message = {"ttl": f"{model.OLD_TTL}s"} if state == "ttl" else {}
        options |= {"lease_id": self.old_lease} if state == "leased" else {}
        self.key, shard = self.write(self.key, value, **options)
        if state in ("absent", "locked"):
            self.call("Kv/Delete", key=encode(self.key))
        if state == "locked":
            self.own_fence = self.acquire(self.key, self.old_lease, value)
        for attempt in count():
            self.witness, other = self.write(f"us/{self.number}/{attempt}", model.WITNESS)
            if other != shard or self.cell.keyspace == "etcd":
                break

    def write(self, key: str, value: str, **options: object) -> tuple[str, str]:
        """Returns the key, which a round-robin keyspace chooses, and its shard."""
        request: Message = {"value": encode(value), **options}
        if self.cell.keyspace == "round-robin":
            response = self.call("Kv/Append", **request)
            return decode(response["key"]), response["receipt"]["shard"]
        return key, self.call("Kv/Put", key=encode(key), **request)["receipt"]["shard"]

    def acquire(self, key: str, lease: int, value: str = "") -> int:
        got = self.call("Locks/AcquireLock", key=encode(key), lease_id=lease, value=encode(value))
        assert got["acquired"], got
        return int(got["holder"]["fence"])

    def needs_lock(self) -> bool:
        return self.has_leases and self.cell.guard in FENCES.split()

    def pass_lock_on(self) -> None:
        self.call("Kv/Delete", key=encode(self.lock))
        self.acquire(self.lock, self.old_lease)

    def condition(self) -> tuple[str, bool | int | str] | None:
        """Returns the kind and the operand of the cell's condition."""
        revision = int(self.rows[self.key]["revision"]) if self.rows else 0
        conditions: dict[str, tuple[str, bool | int | str]] = {
            "absent": ("absent", True),
            "present": ("present", True),
            "revision": ("revision", revision),
            "wrong-revision": ("revision", revision + 1),
            "value": ("value", model.old_value(self.cell)),
            "wrong-value": ("value", model.old_value(self.cell) + "0"),
        }
        return conditions.get(self.cell.guard)

    def ttl(self) -> int | None:
        return model.NEW_TTL if self.cell.expiry in ("ttl", "keep-or-ttl") else None

    def keeps_ttl(self) -> bool:
        return self.cell.expiry in ("keep", "keep-or-ttl")

    def end_of_prefix(self) -> str:
        """The key is also the prefix of the operations on ranges."""
        return self.key[:-1] + chr(ord(self.key[-1]) + 1)

    def state(self) -> State:
        if self.cell.keyspace == "crdt":
            read = self.call("Crdt/Read", key=encode(self.key), reads={"rule": "COPIES_RULE_ALL"})
            number = read.get("value", {}).get("counter", {}).get("value", "0")
            return State(Key(number) if number != "0" else None)
        appended = self.inspect(self.appended) if self.appended else None
        has_lease = not self.has_leases or self.lease_exists()
        return State(self.inspect(self.key), self.inspect(self.witness), appended, has_lease)

    def lease_exists(self) -> bool:
        try:
            return bool(self.call("Leases/GetLease", id=self.old_lease))
        except Refused as refused:
            if refused.reason != "NO_LEASE":
                raise
            return False

    def inspect(self, key: str) -> Key | None:
        row = self.call("Kv/Get", key=encode(key))
        if not row["found"]:
            return None
        old = self.rows.get(key, row)
        assert not old["found"] or row["create_revision"] == old["create_revision"], "key recreated"
        ends = []
        if lease := int(row["lease_id"]):
            names = {self.old_lease: "old lease", self.new_lease: "new lease"}
            ends.append(names.get(lease, f"lease {lease}"))
        if deadline := int(row["expires_at_ms"]):
            left = deadline / 1000 - time.time()
            if model.NEW_TTL - 3 * rpc.TIMEOUT < left < model.NEW_TTL + 1:
                ends.append("new ttl")
            else:
                is_old = key in self.rows and row["expires_at_ms"] == old["expires_at_ms"]
                ends.append("old ttl" if is_old else f"in {left:.0f} s")
        rewritten = int(row["revision"]) > int(old["revision"])
        return Key(decode(row["value"]), " and ".join(ends) or "never", rewritten)

    def revision(self) -> str:
        return self.call("Kv/Get", key=encode(self.appended or self.key))["revision"]
