"""Client behaviour on node failures and oversized requests. A write whose response is lost is
resolved through its session and applied once."""

import argparse
import collections
import concurrent.futures
import sys

import grpc

from api import CALL, Refused, Session, patiently, until
from places import Cluster

MIB = 1 << 20


def order(what, nodes):
    """Has the test do something to nodes: it owns the processes."""
    print("order", what, *nodes, flush=True)
    assert sys.stdin.readline() == "done\n"


def led(cluster):
    """A shard, the node that leads it now, and the numbers of its followers."""
    shard = next(iter(cluster.shards))
    read = patiently(cluster.nodes, "Kv.Get", key=cluster.key(shard, "anything"))
    leader = read.receipt.leader_node_id
    followers = [number for number in cluster.holders(shard) if number != leader]
    return shard, cluster.nodes[leader - 1], followers


def end(node, method, **fields):
    """The answer or the failure of a call with little time; `None` = the node's came too late."""
    try:
        return node.call(method, timeout=0.5, **fields)
    except Refused as refused:
        return refused
    except grpc.RpcError as error:
        assert error.code() == grpc.StatusCode.DEADLINE_EXCEEDED, error
        return None


def out_of_time(cluster):
    """With both followers paused nothing is decided: a read ends without an answer, and a write
    with an unknown outcome, which the same sequence or Cancel then makes known."""

    def attempt():
        shard, leads, followers = led(cluster)
        lacks = next(node for node in cluster.nodes if node.number not in cluster.holders(shard))
        session = Session(cluster.nodes)
        repeated, cancelled = (
            {
                "key": cluster.key(shard, name + session.id.hex()),
                "delta": 1,
                "session": session.write(),
            }
            for name in ("repeated", "cancelled")
        )
        with concurrent.futures.ThreadPoolExecutor() as pool:
            order("pause", followers)
            ends = [
                pool.submit(end, leads, "Kv.Get", key=repeated["key"]),
                pool.submit(end, leads, "Kv.Increment", **repeated),
                pool.submit(end, lacks, "Kv.Increment", **cancelled),
            ]
            ends = [each.result() for each in ends]
            order("resume", followers)
        print("out of time:", *ends, sep="\n  ")
        reasons = [getattr(each, "reason", None) for each in ends]
        # A machine that is busy elsewhere may let the leader step down before.
        if reasons != ["READ_TIMEOUT", "OUTCOME_UNKNOWN", "OUTCOME_UNKNOWN"]:
            return None
        return ends, repeated, cancelled, lacks

    ends, repeated, cancelled, lacks = until("calls that run out of time", attempt)
    outcomes = cluster.api.enum("Outcome")
    for each, outcome in zip(ends, ("UNSPECIFIED", "UNKNOWN", "UNKNOWN")):
        assert each.code() == grpc.StatusCode.DEADLINE_EXCEEDED, each
        assert each.failure.outcome == outcomes[outcome], each

    done = patiently(cluster.nodes, "Kv.Increment", **repeated)
    assert done.applied and done.number == 1, done
    again = patiently(cluster.nodes[::-1], "Kv.Increment", **repeated)
    assert again.replayed and again.revision == done.revision, again

    asked = {"key": cancelled["key"], "session_id": cancelled["session"]["id"]}
    asked["sequence"] = cancelled["session"]["sequence"]
    settled = patiently(cluster.nodes, "Kv.Cancel", **asked)
    read = patiently(cluster.nodes, "Kv.Get", key=cancelled["key"])
    if settled.result == cluster.api.enum("CancelResult")["BARRED"]:
        assert not read.found, read
        lacks.refused("Kv.Increment", "SEQUENCE_PAST", **cancelled)
    else:
        assert settled.applied and settled.number == 1 and read.value == b"1", (settled, read)


def given_up(cluster):
    """A call that its caller gives up is carried out all the same, once it is proposed."""

    def is_proposed(leads, shard):
        replicas = leads.call("Cluster.GetStatus").replicas
        return next(each.last > each.commit for each in replicas if each.shard == shard)

    def attempt():
        shard, leads, followers = led(cluster)
        session = Session(cluster.nodes)
        write = {"key": cluster.key(shard, "given up"), "session": session.write()}
        begin, request = leads.method("Kv.Increment")
        order("pause", followers)
        call = begin.future(request(delta=1, **write), timeout=CALL)
        # It ends by itself if its node has just ceased to lead.
        until("the write is proposed", lambda: call.done() or is_proposed(leads, shard))
        call.cancel()
        order("resume", followers)
        asked = {"session_id": session.id, "sequence": write["session"]["sequence"]}
        settled = patiently(cluster.nodes, "Kv.Cancel", key=write["key"], **asked)
        # Another leader may not have had it, if the machine is busy elsewhere.
        return settled.result == cluster.api.enum("CancelResult")["ANSWERED"] and settled.applied

    until("a write that was given up is applied", attempt)


def without_a_quorum(cluster):
    """A shard that lost its quorum refuses, and says when to come again."""
    shard, leads, followers = led(cluster)
    order("pause", followers)

    def attempt():
        refused = end(leads, "Kv.Put", key=cluster.key(shard, "nobody"))
        return refused if getattr(refused, "reason", None) == "NO_LEADER" else None

    refused = until("the leader knows that it is alone", attempt)
    order("resume", followers)
    assert refused.code() == grpc.StatusCode.UNAVAILABLE, refused
    assert refused.failure.outcome == cluster.api.enum("Outcome")["NOT_APPLIED"], refused
    assert refused.failure.HasField("retry_after") and refused.failure.shard == shard, refused


class Counters:
    """A counter in each shard, which every node is asked to add to."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.sums = collections.Counter()
        self.session = Session(cluster.nodes)

    def go_on(self, without):
        """Whether all nodes but one serve every shard, and lose and repeat nothing."""
        for node in self.cluster.nodes:
            for shard in self.cluster.shards if node.number != without else ():
                self.sums[shard] += 1
                key = self.cluster.key(shard, "counter")
                write = {"key": key, "delta": 1, "session": self.session.write()}
                answer = patiently([node], "Kv.Increment", **write)
                assert answer.number == self.sums[shard], answer
                self.read(node, shard)

    def read(self, node, shard):
        answer = patiently([node], "Kv.Get", key=self.cluster.key(shard, "counter"))
        assert answer.value == str(self.sums[shard]).encode(), f"{answer}, not {self.sums[shard]}"


def killed_leader(cluster, counters):
    """What was on its way to a leader that is killed is sent again to other nodes, and applied
    once; they serve all shards."""
    shard, leads, _ = led(cluster)
    living = [node for node in cluster.nodes if node is not leads]
    session, key = Session(cluster.nodes), cluster.key(shard, "killed")
    writes = [{"key": key, "delta": 1, "session": session.write()} for _ in range(900)]
    lost = []

    def add(write):
        try:
            return leads.call("Kv.Increment", **write)
        except grpc.RpcError as error:
            lost.append(error)
            return patiently(living, "Kv.Increment", **write)

    with concurrent.futures.ThreadPoolExecutor(16) as pool:
        adding = [pool.submit(add, write) for write in writes]
        adding[len(writes) // 3].result()
        order("kill", [leads.number])
        answers = [each.result() for each in adding]
    assert lost, "no write was under way"
    assert sorted(answer.number for answer in answers) == list(range(1, len(writes) + 1))
    replayed = sum(answer.replayed for answer in answers)
    print(f"{len(lost)} of {len(writes)} writes were sent again, {replayed} had been applied")
    counters.go_on(leads.number)
    order("start", [leads.number])


def paused_leader(cluster, counters):
    """A node that hangs holds up no other, and does not answer with what it knew before."""
    _, leads, _ = led(cluster)
    order("pause", [leads.number])
    counters.go_on(leads.number)
    order("resume", [leads.number])
    for shard in cluster.shards:
        counters.read(leads, shard)


def too_large(cluster):
    """Up to 4 MiB the node refuses, and says what the limit is; above, its library does."""
    shard = next(iter(cluster.shards))
    keys = [cluster.key(shard, f"large{number}") for number in range(4)]
    for node in cluster.nodes:
        failure = node.refused("Kv.Put", "BAD_VALUE", key=keys[0], value=bytes(MIB + 1))
        assert (failure.limit, failure.field) == (MIB, "value") and failure.config_key, failure
        puts = [{"key": key, "put": {"value": bytes(MIB)}} for key in keys]
        failure = node.refused("Kv.Batch", "TOO_LARGE", operations=puts[:3])
        assert failure.limit == 2 * MIB, failure
        try:
            node.call("Kv.Batch", operations=puts)
            raise AssertionError("4 MiB were taken")
        except grpc.RpcError as error:
            assert error.code() == grpc.StatusCode.OUT_OF_RANGE, error
    # An answer that would be too large leaves values out.
    written = [cluster.nodes[0].call("Kv.Put", key=key, value=bytes(MIB)) for key in keys]
    gets = [{"key": key, "get": {}} for key in keys]
    for node in cluster.nodes:
        results = node.call("Kv.Batch", operations=gets).results
        assert [result.revision for result in results] == [answer.revision for answer in written]
        assert [len(result.value) for result in results] == [MIB, MIB, MIB, 0]
        assert [result.value_omitted for result in results] == [False, False, False, True]


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--endpoints", required=True)
    parser.add_argument("--tags", required=True)
    arguments = parser.parse_args()
    cluster = Cluster(arguments.endpoints, arguments.tags)
    cluster.move_leaders()
    counters = Counters(cluster)
    too_large(cluster)
    out_of_time(cluster)
    given_up(cluster)
    without_a_quorum(cluster)
    killed_leader(cluster, counters)
    paused_leader(cluster, counters)


main()
