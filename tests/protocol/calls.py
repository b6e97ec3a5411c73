"""Calls every method at every read level through every node. The methods come from server
reflection, so one without a test case fails."""

import argparse
import itertools
import queue
import sys
import time
import uuid

from google.protobuf.message_factory import GetMessageClass

from api import PACKAGE, until
from places import UNKNOWN, Cluster

# One method under two names.
REFLECTION = [
    f"grpc.reflection.{version}.ServerReflection.ServerReflectionInfo"
    for version in ("v1", "v1alpha")
]
AUTH = "Login ChangePassword WhoAmI GetAuth ChangeAuth ChangeGrant GetAuditAnchor".split()
AUTH += ["ExportAuth", "ImportAuth"]
CRDT = "Update Read ListKeys AwaitThreshold Seal Erase Explain ReclaimRights".split()
LEASES = "GrantLease KeepAlive RevokeLease GetLease ListLeases".split()
BACKUP = "Hold CutKeyspaces ExportCrdt ExportLeases SetMode Import RecordMirror ListMirrors".split()
MONITOR = "GetOverview GetActivity ListEvents GetDiagnostics".split()
# Of a service that is well, in answers of the health service.
SERVING = 1

CASES = {}
# Those of them that are about no single shard: each node is asked once.
ONCE = set()


def case(*methods, once=False):
    """Registers what is asked of these methods at each place, or of each node."""

    def register(check):
        CASES.update((method, check) for method in methods)
        if once:
            ONCE.add(check)
        return check

    return register


@case("Kv.Get")
def get(at):
    for row in at.cluster.rows[at.shard]:
        for answer in at.reads("Kv.Get", key=row.key):
            assert answer.found and answer.value == row.value, answer
            assert answer.revision == answer.create_revision == row.revision, answer
            assert answer.log_time == row.log_time, answer
    for answer in at.reads("Kv.Get", key=at.key("absent")):
        assert not answer.found and answer.revision == 0, answer


@case("Kv.MultiGet")
def multi_get(at):
    own = at.cluster.rows[at.shard]
    every = [row for rows in at.cluster.rows.values() for row in rows]
    for rows, shards in ((own, None), (every, list(at.cluster.shards))):
        # Backwards, each twice, with absent ones between.
        asked = [row for row in reversed(rows) for row in (row, None, row)]
        keys = [row.key if row else at.key("absent") for row in asked]
        for answers in at.reads("Kv.MultiGet", shards, keys=keys):
            results = [result for answer in answers for result in answer.results]
            assert len(results) == len(keys)
            for row, result in zip(asked, results):
                assert not result.HasField("failure"), result
                assert result.found == (row is not None), result
                if row:
                    assert (result.value, result.revision) == (row.value, row.revision), result


@case("Kv.Scan", once=True)
def scan(at):
    rows = sorted(
        (row for rows in at.cluster.rows.values() for row in rows), key=lambda row: row.key
    )
    for answers in at.reads("Kv.Scan", list(at.cluster.shards), prefix=b"row"):
        found = [row for answer in answers for row in answer.rows]
        assert [(row.key, row.value) for row in found] == [(row.key, row.value) for row in rows]
        assert [row.revision for row in found] == [row.revision for row in rows]
        assert answers[-1].count == len(rows) and not answers[-1].next_page_token
    # The pages of one scan, each of another node.
    limit, size = len(rows) - 3, len(rows) // 4
    node, token, found = at.node, b"", []
    while not found or token:
        asked = {"prefix": b"row", "reverse": True, "limit": limit, "page_size": size}
        answers = node.call("Kv.Scan", page_token=token, **asked)
        page = [row.key for answer in answers for row in answer.rows]
        assert len(page) == min(size, limit - len(found)), "a page is full, but for the last"
        found += page
        token, node = answers[-1].next_page_token, next(at.others)
    assert found == [row.key for row in reversed(rows)][:limit]


@case("Kv.Put")
def put(at):
    key = at.key("put")
    first = at.write("Kv.Put", key=key, value=b"one", condition={"absent": True})
    assert first.applied and not first.found, first
    assert first.revision == first.create_revision == first.receipt.index, first
    at.holds(key, b"one", first)
    second = at.write("Kv.Put", key=key, value=b"", return_previous=True)
    assert second.applied and second.found and second.revision > first.revision, second
    assert second.create_revision == first.revision, second
    assert (second.previous.value, second.previous.revision) == (b"one", first.revision), second
    at.holds(key, b"", second)
    for condition in ({"absent": True}, {"revision": first.revision}, {"value": b"one"}):
        no = at.write("Kv.Put", key=key, value=b"three", condition=condition)
        assert not no.applied and no.revision == second.revision, no
    at.holds(key, b"", no)


@case("Kv.Delete")
def delete(at):
    key = at.key("delete")
    nothing = at.write("Kv.Delete", key=key)
    assert nothing.applied and not nothing.found and nothing.revision == 0, nothing
    first = at.write("Kv.Put", key=key, value=b"one")
    gone = at.write("Kv.Delete", key=key, condition={"value": b"one"}, return_previous=True)
    assert gone.applied and gone.found and gone.previous.value == b"one", gone
    assert gone.revision > first.revision, gone
    at.holds(key, None, gone)
    again = at.write("Kv.Put", key=key, value=b"two")
    assert again.create_revision == again.revision > gone.revision, "revisions only grow"
    at.holds(key, b"two", again)


@case("Kv.CompareAndSet")
def compare_and_set(at):
    key = at.key("compare-and-set")
    first = at.write("Kv.CompareAndSet", key=key, value=b"one", expect={"absent": True})
    assert first.applied, first
    no = at.write(
        "Kv.CompareAndSet", key=key, value=b"?", expect={"value": b""}, return_previous=True
    )
    assert not no.applied and no.previous.value == b"one", no
    yes = at.write("Kv.CompareAndSet", key=key, value=b"two", expect={"revision": no.revision})
    assert yes.applied and no.revision == first.revision < yes.revision, yes
    at.holds(key, b"two", yes)


@case("Kv.Increment")
def increment(at):
    key = at.key("increment")
    for delta, sum in ((5, 5), (-12, -7), (0, -7)):
        answer = at.write("Kv.Increment", key=key, delta=delta)
        assert answer.applied and answer.number == sum, answer
        at.holds(key, str(sum).encode(), answer)
    at.write("Kv.Put", key=key, value=b"seven")
    failure = at.node.refused("Kv.Increment", "NOT_A_NUMBER", key=key, delta=1)
    assert failure.outcome == at.cluster.api.enum("Outcome")["NOT_APPLIED"], failure


@case("Kv.Expire")
def expire(at):
    key = at.key("expire")
    put = at.write("Kv.Put", key=key, value=b"one")
    answer = at.write("Kv.Expire", key=key, ttl={"seconds": 3600})
    assert answer.applied and answer.found and answer.revision > put.revision, answer
    at.holds(key, b"one", answer)
    assert at.node.call("Kv.Get", key=key).expires_at_ms
    at.holds(key, b"one", at.write("Kv.Expire", key=key))
    assert not at.node.call("Kv.Get", key=key).expires_at_ms


@case("Kv.Batch")
def batch(at):
    row = at.cluster.rows[at.shard][-1]
    old, new, number = at.key("old"), at.key("new"), at.key("number")
    at.write("Kv.Put", key=old, value=b"old")
    operations = [
        {"key": new, "put": {"value": b"new"}, "condition": {"absent": True}},
        {"key": old, "delete": {}, "return_previous": True},
        {"key": number, "increment": {"delta": 3}},
        {"key": row.key, "get": {}},
        {"key": at.key("absent"), "check": {}, "condition": {"absent": True}},
    ]
    done = at.write("Kv.Batch", operations=operations)
    assert done.applied and done.revision == done.receipt.index, done
    put, gone, added, got, checked = done.results
    assert put.revision == gone.revision == added.revision == done.revision, done
    assert gone.previous.value == b"old" and added.number == 3, done
    assert (got.value, got.revision) == (row.value, row.revision) and not got.value_omitted, done
    assert checked.condition_held and not checked.found, done
    at.holds(new, b"new", done)
    at.holds(old, None, done)
    no = at.write("Kv.Batch", operations=operations)
    assert not no.applied and no.revision == 0, no
    assert [result.condition_held for result in no.results] == [False, True, True, True, True], no
    read = at.node.call("Kv.Get", key=number)
    assert read.value == b"3", "all or nothing"


@case("Txn.Commit")
def commit(at):
    """Transactions on one shard and on two, and a retry that must get the first branch."""
    own = at.key("account")
    far = at.cluster.key(at.shard % len(at.cluster.shards) + 1, f"payee/{at.node.number}")
    opening = {"key": own, "put": {"value": b"100"}, "ttl": {"seconds": 3600}}
    opened = at.write("Txn.Commit", program={"then": [{"key": opening}]})
    assert opened.applied and opened.revision == opened.receipt.index, opened
    at.holds(own, b"100", opened)

    deltas = ((own, -30), (far, 30))
    program = {
        "compares": [{"key": own, "number": 100}],
        "then": [{"key": {"key": key, "increment": {"delta": by}}} for key, by in deltas],
        "otherwise": [{"key": {"key": key, "get": {}}} for key in (own, far)],
    }
    write_id = {"id": at.node.call("Kv.OpenSession").session_id, "sequence": 1}
    for node, replayed in ((at.node, False), (next(at.others), True)):
        done = node.call("Txn.Commit", program=program, session=write_id)
        assert done.applied and done.result.succeeded and done.replayed == replayed, done
        assert [result.key.number for result in done.result.results] == [70, 30], done
    settled = at.node.call("Kv.Cancel", key=own, session_id=write_id["id"], sequence=1)
    assert settled.applied and settled.succeeded, settled

    again = at.node.call("Txn.Commit", program=program)
    payer, payee = (result.key for result in again.result.results)
    assert not again.result.succeeded and (payer.value, payee.value) == (b"70", b"30"), again
    assert payer.log_time == payee.log_time == done.log_time, again
    assert 3000 < payer.expires_at_ms / 1000 - time.time() < 3610, "an increment keeps it"
    assert payee.expires_at_ms == 0, again


@case("Txn.ListTransactions", once=True)
def list_transactions(at):
    def is_empty():
        listed = at.node.call("Txn.ListTransactions")
        return not listed.transactions and not listed.unreachable_shards

    until("all transactions have ended", is_empty)
    at.node.refused("Txn.ListTransactions", "BAD_REQUEST", id=b"short")


@case("Txn.AcceptTime", once=True)
def accept_time(at):
    now = int(time.time() * 1000)
    assert at.node.call("Txn.AcceptTime", time_ms=now).time_ms == now


@case("Kv.Pipeline")
def pipeline(at):
    key, (right, wrong) = at.key("pipeline"), at.hint(True)
    asked = [
        ("put", {"key": key, "value": b"1"}, None),
        ("increment", {"key": key, "delta": 2}, None),
        ("compare_and_set", {"key": key, "value": b"4", "expect": {"value": b"3"}}, None),
        ("batch", {"operations": [{"key": key, "get": {}}]}, None),
        ("delete", {"key": key, "return_previous": True}, None),
        ("put", {"key": b""}, "BAD_KEY"),
        ("put", {"key": key, "required_features": [UNKNOWN]}, "NOT_OFFERED"),
    ]
    asked += [("put", {"key": key, "route": hint}, "WRONG_SHARD") for hint in wrong]
    row = at.cluster.rows[at.shard][-1]
    levels = list(at.levels())
    asked += [("get", {"key": row.key, "read": read}, refusal) for _, read, refusal in levels]
    operations = [
        {"id": number, kind: {"route": right} | fields}
        for number, (kind, fields, _) in enumerate(asked)
    ]
    # Requires of its frame what the others do not.
    alone = {"id": 1 << 40, "get": {"key": row.key}}
    frames = [{"operations": operations}, {"operations": [alone], "required_features": [UNKNOWN]}]
    *answers, last = streamed(at, frames)
    reasons = at.cluster.api.enum("Reason")
    assert last.failure.reason == reasons["NOT_OFFERED"], last
    for (kind, _, refusal), answer in zip(asked, answers, strict=True):
        assert answer.WhichOneof("result") == ("failure" if refusal else kind), answer
        assert not refusal or answer.failure.reason == reasons[refusal], answer
    put, added, compared, read, gone = answers[:5]
    assert put.put.applied and added.increment.number == 3 and compared.compare_and_set.applied
    assert read.batch.results[0].value == b"4" == gone.delete.previous.value
    entries = [
        answer.revision
        for answer in (put.put, added.increment, compared.compare_and_set, read.batch, gone.delete)
    ]
    assert entries == sorted(set(entries)), "each operation is an entry of its own, in their order"
    at.holds(key, None, gone.delete)
    for (level, _, refusal), answer in zip(levels, answers[-len(levels) :]):
        if not refusal:
            assert (answer.get.value, answer.get.revision) == (row.value, row.revision), answer
            at.check([answer.get.receipt], answer.get.token, level, [at.shard])


def streamed(at, frames):
    """The answers to the operations of these frames, in the order of their ids; each has one."""
    ids = [operation["id"] for frame in frames for operation in frame["operations"]]
    outgoing = queue.SimpleQueue()

    def take(answers):
        # Nothing is sent before there is credit for it.
        assert next(answers).credit.operations >= len(ids)
        for frame in frames:
            outgoing.put(at.cluster.api.message("PipelineRequest")(**frame))
        outgoing.put(None)
        return [answer for frame in answers for answer in frame.answers]

    answers = at.node.call("Kv.Pipeline", iter(outgoing.get, None), take)
    answers.sort(key=lambda answer: answer.id)
    assert [answer.id for answer in answers] == ids
    return answers


@case("Kv.OpenSession", "Kv.Cancel")
def session(at):
    key = at.key("session")
    opened = at.node.call("Kv.OpenSession", shard=at.shard)
    assert 0 < len(opened.session_id) <= 64 and opened.ttl.seconds > 0, opened
    born = (opened.born >> 16) / 1000
    assert abs(born - time.time()) < 5, f"born at {born}"

    def write(sequence):
        return {"key": key, "delta": 1, "session": {"id": opened.session_id, "sequence": sequence}}

    first = at.write("Kv.Increment", **write(1))
    again = next(at.others).call("Kv.Increment", **write(1))
    assert (first.replayed, again.replayed) == (False, True), "whichever node is asked"
    assert (again.number, again.revision) == (first.number, first.revision) == (1, first.revision)

    cancel = {"key": key, "session_id": opened.session_id}
    results = at.cluster.api.enum("CancelResult")
    answered = at.write("Kv.Cancel", sequence=1, **cancel)
    assert answered.result == results["ANSWERED"] and answered.applied, answered
    assert (answered.number, answered.revision) == (1, first.revision), answered
    barred = at.write("Kv.Cancel", sequence=2, **cancel)
    assert barred.result == results["BARRED"], barred
    failure = next(at.others).refused("Kv.Increment", "SEQUENCE_PAST", **write(2))
    assert failure.outcome == at.cluster.api.enum("Outcome")["NOT_APPLIED"], failure
    at.holds(key, b"1", first)


@case("Cluster.GetInfo", once=True)
def get_info(at):
    info = at.node.call("Cluster.GetInfo")
    assert info.node_id == at.node.number, info
    assert (info.cluster_id, info.history) == (at.cluster.map.cluster_id, at.cluster.map.history)
    for same in ("levels", "features", "limits", "defaults", "cluster_version", "version"):
        assert getattr(info, same) == getattr(at.cluster.info, same), same
    assert info.defaults.level == at.cluster.levels["LINEARIZABLE"], info.defaults
    assert all(value for _, value in info.limits.ListFields()) and info.limits.key_bytes_max == 4096


@case("Cluster.GetMap")
def get_map(at):
    answer = at.node.call("Cluster.GetMap")
    assert answer.map == at.cluster.map and answer.node_id == at.node.number, answer
    leaders = {leader.shard: leader.node_id for leader in answer.leaders if leader.shard}
    assert all(leader in at.cluster.holders(shard) for shard, leader in leaders.items()), leaders
    assert not at.has_replica or at.shard in leaders, "it hears the leaders of its own shards"
    newer = at.node.call("Cluster.GetMap", newer_than=answer.map_epoch)
    assert not newer.HasField("map") and newer.map_epoch == answer.map_epoch, newer


@case("Cluster.GetStatus", once=True)
def get_status(at):
    status = at.node.call("Cluster.GetStatus")
    assert status.node_id == at.node.number and status.ready and status.live, status
    shards = {replica.shard for replica in status.replicas} - {0}
    held = {shard for shard in at.cluster.shards if at.node.number in at.cluster.holders(shard)}
    assert shards == held, f"{at.name}: {shards}"
    assert not at.node.call("Cluster.GetStatus", omit_replicas=True).replicas


@case("Cluster.TransferLeader")
def transfer_leader(at):
    # Away, and back by another node.
    leader = at.cluster.leaders[at.shard]
    for node, to in ((at.node, at.cluster.holders(at.shard)[0]), (next(at.others), leader)):
        answer = node.call("Cluster.TransferLeader", shard=at.shard, to_node_id=to)
        assert answer.leader_node_id == to, answer


# Each with what it is asked, and with words of its answer.
ORDERS = {
    "Cluster.AddNode": ({"node_id": 99}, "may join"),
    "Cluster.Decommission": ({"node_id": 1}, "is leaving"),
    "Cluster.RemoveNode": ({"node_id": 1, "even_so": True}, "is removed"),
    "Cluster.ReplaceNode": ({"node_id": 1, "even_so": True}, "is marked as lost"),
    "Cluster.LabelNode": ({"node_id": 1, "labels": {"zone": "a"}}, "zone=a"),
    "Cluster.SetReplicas": ({"replicas": 1}, "one replica"),
    "Cluster.Resize": ({"nodes": 9}, "of 9 nodes"),
    "Cluster.RecoverShards": ({}, "no shard needs"),
    "Cluster.SetZones": ({}, "any zone"),
    "Cluster.MaintainNode": ({"node_id": 1, "end": True}, "is not in maintenance"),
    "Cluster.SetSetting": ({"name": "move-rate", "value": "1024MiB"}, "is 1GiB"),
    "Cluster.SetBalance": ({"order": 2}, "is off"),
    "Cluster.CancelMove": ({"shard": 1}, "has no move"),
    "Cluster.SplitShard": ({"shard": 1}, "is being split"),
    "Cluster.MergeShards": ({"shard": 1}, "are being merged"),
}


@case("Cluster.ListMoves", *ORDERS, once=True)
def dry_runs(at):
    for method, (fields, words) in ORDERS.items():
        report = at.node.call(method, dry_run=True, **fields).report
        assert words in report.sentence, report
    report = at.node.call("Cluster.ListMoves").report
    assert report.map_epoch > 0 and not report.moves, report


@case(
    "Keyspaces.CreateKeyspace",
    "Keyspaces.AlterKeyspace",
    "Keyspaces.ListKeyspaces",
    "Keyspaces.DropKeyspace",
    once=True,
)
def keyspaces(at):
    at.node.call("Keyspaces.CreateKeyspace", name="tenant", shards=1)
    quota = {"fields": ["max_bytes"], "settings": {"max_bytes": 4096}}
    at.node.call("Keyspaces.AlterKeyspace", name="tenant", **quota)
    (status,) = at.node.call("Keyspaces.ListKeyspaces", name="tenant").keyspaces
    assert status.keyspace.settings.max_bytes == 4096 and len(status.shards) == 1, status
    at.node.call("Keyspaces.DropKeyspace", name="tenant")
    listed = at.node.call("Keyspaces.ListKeyspaces").keyspaces
    assert "tenant" not in [status.keyspace.name for status in listed], listed


@case("Cluster.VerifyShard")
def verify_shard(at):
    checks = at.node.call("Cluster.VerifyShard", shard=at.shard, run=1).report.checks
    assert sorted(check.node_id for check in checks) == sorted(at.cluster.holders(at.shard))


@case("grpc.health.v1.Health.Check", once=True)
def health_check(at):
    for service in ("", "quorate.live"):
        assert at.node.call("grpc.health.v1.Health.Check", service=service).status == SERVING


@case("grpc.health.v1.Health.Watch", once=True)
def health_watch(at):
    for service in ("", "quorate.live"):
        answer = at.node.call("grpc.health.v1.Health.Watch", service=service, take=first)
        assert answer.status == SERVING


def first(answers):
    """The first of answers that do not end."""
    answer = next(answers)
    answers.cancel()
    return answer


@case(*REFLECTION, once=True)
def reflection(at):
    said = []
    for method in REFLECTION:
        asked = GetMessageClass(at.cluster.api.methods[method].input_type)
        requests = [asked(list_services=""), asked(file_containing_symbol="quorate.v1.Kv")]
        listed, described = at.node.call(method, iter(requests))
        services = {service.name for service in listed.list_services_response.service}
        assert services >= {
            "quorate.v1.Kv",
            "quorate.v1.Cluster",
            "quorate.v1.Keyspaces",
            "grpc.health.v1.Health",
        }, services
        said.append((services, list(described.file_descriptor_response.file_descriptor_proto)))
    assert said[0] == said[1] and said[0][1], "both versions say the same"


@case(*(f"Auth.{name}" for name in AUTH), once=True)
def users(at):
    """Callers are not checked here; the suite `security` has that."""
    node, message = at.node, at.cluster.api.message
    name, password = f"user-{uuid.uuid4()}", "correct horse"
    node.call("Auth.ChangeAuth", add_role=name)
    grant = message("Grant")(right="RIGHT_READ", start=b"a", end=b"b")
    node.call("Auth.ChangeGrant", role=name, grants=[grant])
    node.call("Auth.ChangeAuth", add_user={"user": name, "password": "at first"})
    node.call("Auth.ChangePassword", user=name, password="at first", new_password=password)
    assert next(at.others).call("Auth.Login", user=name, password=password).token
    roles = {role.name: role for role in node.call("Auth.GetAuth").state.roles}
    assert list(roles[name].grants) == [grant], roles
    assert node.call("Auth.WhoAmI").principal == ""
    assert node.call("Auth.GetAuditAnchor", node_id=node.number).anchor.line == 0
    imported = node.call("Auth.ImportAuth", content=node.call("Auth.ExportAuth").content)
    assert imported.unchanged >= 2 and not imported.added, imported


@case("Kv.Append", once=True)
def appends(at):
    """The life of a round-robin keyspace."""
    node, other, name = at.node, next(at.others), f"events-{uuid.uuid4()}"
    node.call("Keyspaces.CreateKeyspace", name=name, partitioner="PARTITIONER_ROUND_ROBIN", lanes=2)
    settings = {"default_read": "READ_LEVEL_SESSION"}
    node.call("Keyspaces.AlterKeyspace", name=name, fields=["default_read"], settings=settings)
    (listed,) = other.call("Keyspaces.ListKeyspaces", name=name).keyspaces
    assert len(listed.shards) == listed.keyspace.lanes == 2, listed

    session_id = node.call("Kv.OpenSession", keyspace=name).session_id
    append = {"keyspace": name, "value": b"v", "session": {"id": session_id, "sequence": 1}}
    first = node.call("Kv.Append", ack="ACK_LEVEL_ALL", **append)
    assert first.key[4:] == b"-%016x" % first.revision, first
    assert first.receipt.copies == first.receipt.replicas == 3, first
    retry = other.call("Kv.Append", **append)
    assert retry.replayed and retry.key == first.key, retry
    cancel = {"session_id": session_id, "sequence": 1}
    assert other.call("Kv.Cancel", keyspace=name, **cancel).appended_key == first.key
    node.refused("Kv.Cancel", "BAD_TOKEN", key=first.key, **cancel)

    read = {"keyspace_default": True, "token": first.token}
    found = other.call("Kv.Get", keyspace=name, key=first.key, read=read)
    assert (found.value, found.receipt.level) == (b"v", listed.keyspace.settings.default_read)
    node.refused("Kv.Put", "WRONG_KIND", keyspace=name, key=first.key)
    node.call("Keyspaces.DropKeyspace", name=name)
    other.refused("Kv.Append", "BAD_KEYSPACE", **append)


@case(*(f"Crdt.{name}" for name in CRDT), once=True)
def crdts(at):
    """The life of a bounded counter."""
    node, other, name = at.node, next(at.others), f"stock-{uuid.uuid4()}"
    node.call("Keyspaces.CreateKeyspace", name=name, crdt_type="CRDT_TYPE_BOUNDED", shards=1)
    key = {"keyspace": name, "key": b"tea"}
    added = node.call("Crdt.Update", changes=[{"increment": 5}], copies={"count": 2}, **key)
    assert added.counter.value == 5 and added.receipt.copies >= 2, added
    taken = other.call("Crdt.Update", changes=[{"increment": -2}], seen=[added.seen], **key)
    assert taken.counter.value == 3, taken
    node.refused("Crdt.Update", "BELOW_BOUND", changes=[{"increment": -4}], **key)
    assert node.call("Crdt.AwaitThreshold", threshold={"increments_at_least": 5}, **key).reached
    assert node.call("Crdt.ReclaimRights", **key).reclaimed == "0"
    plan = node.call("Crdt.Explain", keyspace=name, seal={"key": b"tea"})
    assert plan.available and plan.needed == 3, plan

    read = other.call("Crdt.Read", seen=[node.call("Crdt.Seal", **key).seen], **key)
    assert read.value.counter.value == 3 and read.receipt.is_final, read
    assert list(node.call("Crdt.ListKeys", keyspace=name, exact=True).values) == [read.value]
    erased = node.call("Crdt.Erase", **key)
    assert not other.call("Crdt.ListKeys", keyspace=name, seen=[erased.seen]).values
    node.refused("Kv.Get", "WRONG_KIND", **key)
    node.call("Keyspaces.DropKeyspace", name=name)


@case("History.Cut", "History.Watch", once=True)
def history(at):
    """A watch between two cuts has exactly the changes by which their snapshots differ."""
    node, other, name = at.node, next(at.others), f"history-{uuid.uuid4()}"
    off, settings = f"off-{uuid.uuid4()}", {"retention": {"seconds": 0}}
    node.call("Keyspaces.CreateKeyspace", name=off, shards=1, settings=settings)
    node.refused("History.Cut", "NOT_RECORDING", keyspace=off)
    node.refused("History.Watch", "NOT_RECORDING", keyspace=off)
    node.call("Keyspaces.DropKeyspace", name=off)
    settings = {"retention": {"seconds": 600}}
    node.call("Keyspaces.CreateKeyspace", name=name, shards=4, settings=settings)
    keys, cuts = [b"%d" % number for number in range(8)], {}
    for value, strict in ((b"old", False), (b"new", True)):
        for key in keys:
            other.call("Kv.Put", keyspace=name, key=key, value=value)
        cuts[value] = node.call("History.Cut", keyspace=name, strict=strict).time
    for value, cut in cuts.items():
        snapshot = {"keyspace": name, "read": {"level": "READ_LEVEL_SNAPSHOT", "at": cut}}
        found = node.call("Kv.Get", key=keys[0], **snapshot)
        assert (found.value, found.receipt.log_time) == (value, cut), found
        rows = [row for part in node.call("Kv.Scan", **snapshot) for row in part.rows]
        for part in node.call("Kv.MultiGet", keys=keys, **snapshot):
            rows += part.results
        assert [row.value for row in rows] == [value] * 2 * len(keys), rows

    watch = {"keyspace": name, "until": cuts[b"new"], "previous": True}
    first, *rest = node.call("History.Watch", after=cuts[b"old"], **watch)
    for responses in (rest, other.call("History.Watch", resume_token=first.resume_token, **watch)):
        events = [event for response in responses for event in response.events]
        changes = sorted((it.row.key, it.previous.value, it.row.value) for it in events)
        assert changes == [(key, b"old", b"new") for key in keys], changes
        assert responses[-1].progress == cuts[b"new"], responses
    node.call("Keyspaces.DropKeyspace", name=name)


@case(*(f"Leases.{name}" for name in LEASES))
def leases(at):
    node, other, key = at.node, next(at.others), at.key("leased")
    lease = node.call("Leases.GrantLease", ttl={"seconds": 600}).lease.id
    node.call("Kv.Put", key=key, lease_id=lease)
    assert other.call("Kv.Get", key=key).lease_id == lease
    assert [it.id for it in node.call("Leases.KeepAlive", ids=[lease]).renewed] == [lease]
    assert node.call("Leases.GetLease", id=lease, keys=True).keys == [key]
    assert [it.id for it in node.call("Leases.ListLeases").leases] == [lease]
    assert node.call("Leases.RevokeLease", id=lease).found
    assert not other.call("Kv.Get", key=key).found
    assert node.call("Leases.KeepAlive", ids=[lease]).ended == [lease]
    node.refused("Kv.Put", "NO_LEASE", key=key, lease_id=lease)


@case("Locks.AcquireLock", "Locks.ReleaseLock", "Locks.ObserveLock")
def locks(at):
    node, other, key = at.node, next(at.others), at.key("lock")
    ids = [node.call("Leases.GrantLease", ttl={"seconds": 600}).lease.id for _ in range(2)]
    won, lost = (node.call("Locks.AcquireLock", key=key, lease_id=lease) for lease in ids)
    assert won.acquired and not lost.acquired, (won, lost)
    assert node.call("Locks.ObserveLock", key=key).holder == won.holder == lost.holder
    elsewhere = at.cluster.key(at.shard % len(at.cluster.shards) + 1, "guarded")
    guarded = {"key": elsewhere, "lock": key, "fence": won.holder.fence}
    assert node.call("Kv.Put", **guarded).applied and node.call("Kv.Delete", **guarded).found
    assert node.call("Locks.ReleaseLock", key=key, fence=won.holder.fence).released
    node.refused("Kv.Put", "FENCED", **guarded)
    assert other.call("Locks.AcquireLock", key=key, lease_id=ids[1]).holder.fence > won.holder.fence
    for lease in ids:
        other.call("Leases.RevokeLease", id=lease)
    assert not node.call("Locks.ObserveLock", key=key).HasField("holder")


@case(*(f"Backup.{name}" for name in BACKUP), once=True)
def standby(at):
    """A keyspace receives a key as a standby, and is promoted."""
    node, other, name = at.node, next(at.others), f"standby-{uuid.uuid4()}"
    node.call("Keyspaces.CreateKeyspace", name=name, shards=1)
    (listed,) = node.call("Keyspaces.ListKeyspaces", name=name).keyspaces
    new = {"name": name, "id": listed.keyspace.id}
    (version,) = node.call(
        "Backup.SetMode", keyspaces=[new], mode="KEYSPACE_MODE_STANDBY"
    ).keyspaces
    node.call("Backup.Hold", keyspaces=[name], name="standby")
    node.call("Backup.Import", keyspace=version, round=1, rows=[{"key": b"k", "value": b"v"}])
    leases = [{"id": 7, "ttl": {"seconds": 1}}]
    node.call("Backup.Import", keyspace=version, round=1, leases=leases)
    assert [it.id for it in other.call("Backup.ExportLeases", keyspace=name).leases] == [7]
    cut = node.call("Backup.CutKeyspaces", keyspaces=[name])
    found = other.call("Kv.Get", keyspace=name, key=b"k")
    assert found.value == b"v" and found.revision <= cut.max_revision, found
    checkpoints = [{"keyspace": version, "standby_time": cut.time}]
    other.call("Backup.RecordMirror", checkpoints=checkpoints)
    assert [it.standby_time for it in node.call("Backup.ListMirrors").checkpoints] == [cut.time]
    node.call("Backup.SetMode", keyspaces=[version], mode="KEYSPACE_MODE_ACTIVE")
    node.refused("Backup.RecordMirror", "WRONG_MODE", checkpoints=checkpoints)
    node.refused("Backup.ExportCrdt", "WRONG_KIND", keyspace=name, shard=listed.shards[0].id)
    node.call("Keyspaces.DropKeyspace", name=name)


@case(*(f"Monitor.{name}" for name in MONITOR), once=True)
def monitoring(at):
    """One node describes all."""
    ids = [it.node.id for it in at.node.call("Monitor.GetOverview").nodes]
    assert len(ids) > 1, ids
    activity = at.node.call("Monitor.GetActivity")
    assert sorted([*(it.node_id for it in activity.nodes), *activity.silent_node_ids]) == ids
    assert any("started" in it.description for it in at.node.call("Monitor.ListEvents").events)
    for node in ids:
        assert at.node.call("Monitor.GetDiagnostics", node_id=node).settings["node-id"] == str(node)


def lacking_features(cluster):
    """Every request of ours that requires what its node lacks is refused, whatever else it says."""
    features = cluster.api.enum("Feature")
    lacking = [
        number for name, number in features.items() if name.lower() not in cluster.info.features
    ]
    for node in cluster.nodes:
        for name, method in cluster.api.methods.items():
            # Each frame of a Pipeline names its own.
            if method.full_name.startswith(PACKAGE) and not method.client_streaming:
                for feature in [*lacking, UNKNOWN]:
                    failure = node.refused(name, "NOT_OFFERED", required_features=[feature])
                    assert failure.field == "required_features", failure


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--endpoints", required=True)
    parser.add_argument("--tags", required=True)
    arguments = parser.parse_args()
    cluster = Cluster(arguments.endpoints, arguments.tags)
    different = cluster.api.methods.keys() ^ CASES.keys()
    assert not different, f"methods without a case, or cases without a method: {different}"
    cluster.move_leaders()
    cluster.write_rows()
    lacking_features(cluster)
    places = list(cluster.places())
    calls = itertools.product(places, dict.fromkeys(CASES.values()))
    # The other cases expect the map to stay as it is, so those that change it go last.
    last = (keyspaces, appends, accept_time, crdts, history, standby)
    for place, check in sorted(calls, key=lambda call: call[1] in last):
        if check in ONCE and place.role != "leads":
            continue
        try:
            check(place)
        except Exception:
            print(f"{check.__name__} at {place.name}:", file=sys.stderr)
            raise
    print(f"{len(CASES)} methods at {len(places)} places")


main()
