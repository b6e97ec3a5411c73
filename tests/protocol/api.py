"""Calls the API through server reflection, with grpcio and no generated code. Shared by the
Python test clients."""

import itertools
import time

import grpc
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass
from google.rpc import error_details_pb2
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import (
    ProtoReflectionDescriptorDatabase,
)
from grpc_status import rpc_status

PACKAGE = "quorate.v1."
REQUEST_ID = "x-request-id"
# How long a call may take that should take a moment: the machine may be busy.
CALL = 10.0
TIMEOUT = 60.0
# What may be tried again, as long as it is a read or a write of a session.
AGAIN = {
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.UNKNOWN,
    grpc.StatusCode.RESOURCE_EXHAUSTED,
}


def until(what, look, patience=TIMEOUT):
    """Waits until `look` gives something true, and returns that."""
    give_up = time.monotonic() + patience
    while not (found := look()):
        assert time.monotonic() < give_up, f"waited in vain: {what}"
        time.sleep(0.02)
    return found


class Refused(grpc.RpcError):
    """A call that a node answered with a failure."""

    def __init__(self, method, code, failure, reason):
        super().__init__(f"{method}: {reason}: {failure.message}")
        self.code = lambda: code
        self.failure = failure
        self.reason = reason


class Api:
    """Methods by their names, without the package of those that are ours; messages and enums."""

    def __init__(self, endpoint):
        reflection = ProtoReflectionDescriptorDatabase(grpc.insecure_channel(endpoint))
        self.pool = DescriptorPool(reflection)
        services = [self.pool.FindServiceByName(name) for name in reflection.get_services()]
        methods = [method for service in services for method in service.methods]
        self.methods = {method.full_name.removeprefix(PACKAGE): method for method in methods}

    def message(self, name):
        return GetMessageClass(self.pool.FindMessageTypeByName(PACKAGE + name))

    def enum(self, name):
        """The numbers of an enum by the names of its values, without their common beginning."""
        values = self.pool.FindEnumTypeByName(PACKAGE + name).values
        first = values[0].name.removesuffix("UNSPECIFIED")
        return {value.name.removeprefix(first): value.number for value in values}

    def failure(self, error):
        """The failure of a call, its reason by name, and the id of the request. The standard
        details, which any client can read, say the same as ours."""
        status = rpc_status.from_call(error)
        details = {detail.TypeName(): detail for detail in status.details}

        def unpack(message):
            detail = details.get(message.DESCRIPTOR.full_name)
            return message if detail is not None and detail.Unpack(message) else None

        failure = unpack(self.message("Failure")())
        names = {number: name for name, number in self.enum("Reason").items()}
        outcomes = {number: name for name, number in self.enum("Outcome").items()}
        info = unpack(error_details_pb2.ErrorInfo())
        assert (info.domain, info.reason) == ("quorate", names[failure.reason])
        said = {
            "shard": failure.shard,
            "shard_epoch": failure.shard_epoch,
            "leader": failure.leader_node_id,
            "epoch": failure.map_epoch,
            "node": failure.node_id,
            "limit": failure.limit,
            "outcome": outcomes[failure.outcome] if failure.outcome else "",
            "field": failure.field,
            "config_key": failure.config_key,
            "only_this_node": "true" if failure.only_this_node else "",
        }
        assert info.metadata == {key: str(value) for key, value in said.items() if value}
        retry = unpack(error_details_pb2.RetryInfo())
        assert (retry is not None) == failure.HasField("retry_after")
        if retry is not None:
            delay = failure.retry_after
            assert (retry.retry_delay.seconds, retry.retry_delay.nanos) == (
                delay.seconds,
                delay.nanos,
            )
        code, message = error.code().value[0], error.details()
        assert (code, message) == (failure.code, failure.message) == (status.code, status.message)
        return failure, info.reason, unpack(error_details_pb2.RequestInfo()).request_id


class Node:
    """One node, over a connection of its own."""

    requests = itertools.count(1)

    def __init__(self, api, number, endpoint):
        self.api = api
        self.number = number
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.max_reconnect_backoff_ms", 200)]
        self.channel = grpc.insecure_channel(endpoint, options)

    def method(self, name):
        """What begins a call of this method, and the type of its requests."""
        described = self.api.methods[name]
        asked, answered = map(GetMessageClass, (described.input_type, described.output_type))
        streams = (described.client_streaming, described.server_streaming)
        kind = "_".join("stream" if each else "unary" for each in streams)
        path = f"/{described.containing_service.full_name}/{described.name}"
        begin = getattr(self.channel, kind)
        return begin(path, asked.SerializeToString, answered.FromString), asked

    def call(self, method, requests=None, take=list, timeout=CALL, **fields):
        """The answer to a request of these fields, or to a stream of `requests`; of answers that
        come as a stream what `take` makes of them. A node's failure is raised as Refused."""
        begin, asked = self.method(method)
        request = asked(**fields) if requests is None else requests
        request_id = f"request-{next(self.requests)}"
        options = {"timeout": timeout, "metadata": [(REQUEST_ID, request_id)]}
        ours = self.api.methods[method].full_name.startswith(PACKAGE)
        try:
            if self.api.methods[method].server_streaming:
                call = begin(request, **options)
                answer = take(call)
            else:
                answer, call = begin.with_call(request, **options)
        except grpc.RpcError as error:
            if not ours or rpc_status.from_call(error) is None:
                raise
            failure, reason, named = self.api.failure(error)
            assert named == request_id, f"{method}: the failure is of request {named}"
            raise Refused(method, error.code(), failure, reason) from error
        if ours:
            assert (REQUEST_ID, request_id) in call.initial_metadata(), method
        return answer

    def refused(self, method, reason, **asked):
        """The failure of a call that must be refused for this reason."""
        try:
            answer = self.call(method, **asked)
        except Refused as refused:
            assert refused.reason == reason, f"node {self.number}: {refused}, not {reason}"
            return refused.failure
        raise AssertionError(f"node {self.number}: {method} is not refused: {reason}: {answer}")


def nodes_at(endpoints):
    """The nodes in order of their ids, by their addresses with commas between."""
    endpoints = endpoints.split(",")
    api = Api(endpoints[0])
    return [Node(api, number, endpoint) for number, endpoint in enumerate(endpoints, 1)]


def patiently(nodes, method, timeout=3, patience=TIMEOUT, **fields):
    """The answer to a call that may be made again, by whichever node gives one."""
    turns = itertools.cycle(nodes)

    def attempt():
        try:
            return next(turns).call(method, timeout=timeout, **fields)
        except grpc.RpcError as error:
            # A table of sessions that is full stays so.
            is_full = getattr(error, "reason", None) == "SESSIONS_FULL"
            assert error.code() in AGAIN and not is_full, error
        return None

    return until(method, attempt, patience)


class Session:
    """Writes that apply once, however often they are sent."""

    def __init__(self, nodes):
        self.id = patiently(nodes, "Kv.OpenSession").session_id
        self.sequences = itertools.count(1)

    def write(self, **fields):
        """What the next write says of its session."""
        return {"id": self.id, "sequence": next(self.sequences), **fields}
