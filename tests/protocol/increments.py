"""Exactly-once increments over Pipeline during leader changes. A request without a response is
resent on another stream with the same sequence number."""

import argparse
import collections
import itertools
import queue
import time

import grpc

from api import Session, nodes_at, patiently

COUNTERS = 8
IN_FLIGHT = 64
DEADLINE = 120.0


class Increments:
    def __init__(self, endpoints, total):
        self.nodes = nodes_at(endpoints)
        self.turns = itertools.cycle(self.nodes)
        api = self.nodes[0].api
        self.message = api.message("PipelineOperation")
        self.reasons = {number: name for name, number in api.enum("Reason").items()}
        self.not_applied = api.enum("Outcome")["NOT_APPLIED"]
        self.session = Session(self.nodes).id
        self.total = total
        # Sequences that are not under way, in order, and those that are.
        self.waiting = collections.deque(range(1, self.total + 1))
        self.under_way = set()
        self.answered = set()
        self.below = 1
        self.streams = 0
        self.again = 0
        self.replayed = 0
        self.give_up = time.monotonic() + DEADLINE

    def wait(self, why):
        assert time.monotonic() < self.give_up, f"out of time: {why}"
        time.sleep(0.05)

    def operation(self, sequence):
        session = {"id": self.session, "sequence": sequence, "answered_below": self.below}
        increment = {"key": counter(sequence % COUNTERS), "delta": 1, "session": session}
        return self.message(id=sequence, increment=increment)

    def run(self):
        while len(self.answered) < self.total:
            # What was sent and not answered when a stream ended is unknown: the same sequences
            # make it known.
            lost = sorted(self.under_way)
            self.again += len(lost)
            self.waiting.extendleft(reversed(lost))
            self.under_way.clear()
            try:
                self.stream()
            except grpc.RpcError as error:
                self.wait(error)

    def stream(self):
        outgoing = queue.SimpleQueue()
        begin, request = next(self.turns).method("Kv.Pipeline")
        answers = begin(iter(outgoing.get, None))
        self.streams += 1
        operations = size = 0
        ending = False
        try:
            for frame in answers:
                operations += frame.credit.operations
                size += frame.credit.bytes
                ending = ending or frame.ending
                for answer in frame.answers:
                    self.take(answer)
                batch = []
                while not ending and self.waiting and len(self.under_way) < IN_FLIGHT:
                    operation = self.operation(self.waiting[0])
                    if operations < 1 or size < operation.ByteSize():
                        break
                    operations -= 1
                    size -= operation.ByteSize()
                    self.under_way.add(self.waiting.popleft())
                    batch.append(operation)
                if batch:
                    outgoing.put(request(operations=batch))
                elif not self.under_way:
                    return
        finally:
            outgoing.put(None)
            answers.cancel()

    def take(self, answer):
        sequence = answer.id
        assert sequence in self.under_way, f"{sequence} was answered and is not under way"
        self.under_way.remove(sequence)
        if answer.WhichOneof("result") == "increment":
            assert answer.increment.applied
            self.replayed += answer.increment.replayed
            self.answered.add(sequence)
            while self.below in self.answered:
                self.below += 1
            if len(self.answered) % 100 == 0:
                print(f"answered {len(self.answered)}", flush=True)
            return
        failure = answer.failure
        name = self.reasons[failure.reason]
        assert failure.outcome != self.not_applied, f"{sequence}: {name}"
        self.wait(name)
        self.again += 1
        self.waiting.appendleft(sequence)

    def sums(self):
        """The sum of all counters, linearizable."""
        keys = map(counter, range(COUNTERS))
        return sum(int(patiently(self.nodes, "Kv.Get", key=key).value) for key in keys)


def counter(number):
    """The key of a counter."""
    return b"counter%d" % number


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--endpoints", required=True)
    parser.add_argument("--count", type=int, required=True)
    arguments = parser.parse_args()
    increments = Increments(arguments.endpoints, arguments.count)
    increments.run()
    total = increments.sums()
    print(
        f"{total} of {increments.total}, on {increments.streams} streams, "
        f"{increments.again} sent again, {increments.replayed} replayed"
    )
    assert total == increments.total, "each increment is applied once"


main()
