"""gRPC with messages in protobuf's JSON form, so that the HTTP API can send the same requests.

Generated stubs would have the same name as the Python package.
"""

import subprocess
import sys
import tempfile
from base64 import b64decode, b64encode
from functools import cache
from pathlib import Path
from typing import Any

import grpc
from google.protobuf import (  # type: ignore[import-untyped]
    descriptor_pb2,
    descriptor_pool,
    json_format,
    message_factory,
)
from grpc_status import rpc_status

REPOSITORY = Path(__file__).resolve().parents[2]
TIMEOUT = 20

Message = dict[str, Any]


class Refused(Exception):
    """A failed request, with the name of its `Reason`."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(f"{reason}: {message[:300]}")
        self.reason = reason

    @staticmethod
    def of(failure: Message) -> "Refused":
        return Refused(failure["reason"].removeprefix("REASON_"), failure["message"])


def encode(text: str) -> str:
    return b64encode(text.encode()).decode()


def decode(data: str) -> str:
    return b64decode(data).decode()


@cache
def files() -> Any:
    """Returns the descriptors of the native API and of etcd's."""
    root = REPOSITORY / "proto"
    sources = [*root.glob("quorate/v1/*.proto"), *root.glob("etcd/*.proto")]
    with tempfile.NamedTemporaryFile() as out:
        protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{root}", "--include_imports"]
        subprocess.run([*protoc, f"-o{out.name}", *map(str, sources)], check=True)
        return descriptor_pb2.FileDescriptorSet.FromString(out.read()).file


@cache
def pool() -> Any:
    result = descriptor_pool.DescriptorPool()
    for file in files():
        result.Add(file)
    return result


def as_json(message: Any) -> Message:
    options = {"preserving_proto_field_name": True, "always_print_fields_with_no_presence": True}
    return json_format.MessageToDict(message, **options)


@cache
def channel(address: str) -> grpc.Channel:
    return grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)])


def stream(address: str, token: str | None, path: str, request: Message) -> Any:
    """Sends one request to `SERVICE/METHOD`, and yields the responses. Raises Refused."""
    path = path if "." in path else f"quorate.v1.{path}"
    method = pool().FindMethodByName(path.replace("/", "."))
    kinds = [message_factory.GetMessageClass(it) for it in (method.input_type, method.output_type)]
    message = json_format.ParseDict(request, kinds[0]()).SerializeToString()
    metadata = [("authorization", f"Bearer {token}")] if token else []
    send = channel(address).unary_stream(f"/{path}", response_deserializer=kinds[1].FromString)
    try:
        yield from map(as_json, send(message, timeout=TIMEOUT, metadata=metadata))
    except grpc.RpcError as error:
        failure = message_factory.GetMessageClass(
            pool().FindMessageTypeByName("quorate.v1.Failure")
        )()
        status = rpc_status.from_call(error)
        if status and any(detail.Unpack(failure) for detail in status.details):
            raise Refused.of(as_json(failure)) from None
        raise Refused(error.code().name, error.details()) from None
