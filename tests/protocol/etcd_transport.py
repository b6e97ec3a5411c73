"""Uses the transport features of gRPC's C core: etcd_transport.py ETCD_ADDRESS NATIVE_ADDRESS"""

import random
import sys

import grpc


def connect(target, *options):
    return grpc.insecure_channel(target, [("grpc.enable_http_proxy", 0), *options])


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(number, data):
    return bytes([number << 3 | 2]) + varint(len(data)) + data


def compressed(method, request, compression=grpc.Compression.Gzip):
    call = etcd.unary_unary(f"/etcdserverpb.KV/{method}")
    return call.future(request, timeout=60, compression=compression)


for address in sys.argv[1:]:
    for channel in [
        connect(address),
        connect(f"ipv4:///{address},{address}"),
        connect(address, ("grpc.default_authority", f"#initially=[{address}]")),
    ]:
        check = channel.unary_unary("/grpc.health.v1.Health/Check")
        # Distinct paths evict the authority from HPACK's table, so that it is sent again.
        for number in range(30):
            unknown = channel.unary_unary(f"/{'x' * 300}/{number}").future(b"", timeout=60)
            assert unknown.code() == grpc.StatusCode.UNIMPLEMENTED, unknown.details()
        watch = channel.unary_stream("/grpc.health.v1.Health/Watch")
        assert b"\x08\x01" in watch(b"", timeout=60)
        assert check(b"", timeout=60) == b"\x08\x01"

etcd = connect(sys.argv[1])
value = random.Random(1).randbytes(100_000).hex().encode()
compressed("Put", field(1, b"a") + field(2, value)).result()
assert value in compressed("Range", field(1, b"a")).result()
for refused, words in [
    (compressed("Put", field(2, bytes(20 << 20))), "the limit is"),
    (compressed("Txn", b"\x12\x00" * 500_000), "too many operations"),
    (compressed("Put", field(2, value), grpc.Compression.Deflate), "is gzip"),
]:
    assert words in refused.details(), refused.details()
