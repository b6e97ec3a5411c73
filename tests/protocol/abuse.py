"""Abuses TLS and HTTP/2, with and without a certificate. The node must respond or close each
connection in time, and use little memory."""

import argparse
import gzip
import os
import resource
import socket
import ssl
import struct
import time

import hpack

DATA, HEADERS, RESET, SETTINGS, PING, GOAWAY, CONTINUATION = 0, 1, 3, 4, 6, 7, 9
END_STREAM, END_HEADERS = 1, 4
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
# What the node may grow by, in MiB.
GROWTH = 64
# Longer than the node waits for a first request, on a machine that is busy.
PATIENCE = 60

parser = argparse.ArgumentParser(description=__doc__)
for flag in ("endpoints", "metrics", "pid", "cacert", "cert", "key"):
    parser.add_argument(f"--{flag}", required=True)
given = parser.parse_args()


def dial(address):
    host, port = address.rsplit(":", 1)
    return socket.create_connection((host, int(port)), PATIENCE)


def secure(address, protocol, known):
    context = ssl.create_default_context(cafile=given.cacert)
    context.set_alpn_protocols([protocol])
    if known:
        context.load_cert_chain(given.cert, given.key)
    return context.wrap_socket(dial(address), server_hostname="localhost")


def frame(kind, flags, stream, payload=b""):
    return struct.pack(">I", len(payload))[1:] + struct.pack(">BBI", kind, flags, stream) + payload


def headers(path="/quorate.v1.Kv/Get", more=()):
    fields = [(":method", "POST"), (":scheme", "https"), (":authority", "a"), (":path", path)]
    fields += [("content-type", "application/grpc"), ("te", "trailers"), *more]
    return hpack.Encoder().encode(fields, huffman=False)


def call(body, more=(), path="/quorate.v1.Kv/Get"):
    return frame(HEADERS, END_HEADERS, 1, headers(path, more)) + frame(DATA, END_STREAM, 1, body)


def end_of(pieces, known):
    """Sends without reading; then how the first stream or the connection ends."""
    with secure(given.endpoints, "h2", known) as connection:
        try:
            connection.sendall(PREFACE + frame(SETTINGS, 0, 0))
            for piece in pieces:
                connection.sendall(piece)
            answers, decoder = connection.makefile("rb"), hpack.Decoder()
            while len(head := answers.read(9)) == 9:
                payload = answers.read(int.from_bytes(head[:3], "big"))
                if head[3] == HEADERS:
                    fields = dict(decoder.decode(payload))
                    if fields.get(":status", "200") != "200" or "grpc-status" in fields:
                        return fields.get("grpc-status", fields.get(":status"))
                if head[3] in (GOAWAY, RESET):
                    return "closed"
        except TimeoutError:
            return "never"
        except OSError:
            pass
        return "closed"


def attacks():
    """Each with what is sent, and how it may end for a caller with a certificate."""
    begin, closed = frame(HEADERS, END_HEADERS, 1, headers()), {"closed"}
    block, cancel = headers(), struct.pack(">I", 8)
    resets = (
        frame(HEADERS, END_HEADERS, n, block) + frame(RESET, 0, n, cancel) for n in range(1, 200_000, 2)
    )
    # A node that keeps up with them has no reason to close; the next call must be answered.
    last = frame(HEADERS, END_HEADERS | END_STREAM, 200_001, headers("/no.Such/Method"))
    yield "rapid reset", [b"".join(resets), last], {"closed", "12"}
    # One field in the table, and 12,000 references to it: 36 MB.
    large = headers(more=[("x", "v" * 3_000)]) + b"\xbe" * 12_000
    yield "header bomb", [frame(HEADERS, END_HEADERS, 1, large)], {"closed", "431"}
    endless = [frame(CONTINUATION, 0, 1, b"\x00\x01x\x01v" * 3_000)] * 3_000
    yield "endless headers", [frame(HEADERS, 0, 1, headers()), *endless], closed
    yield "empty data", [begin, frame(DATA, 0, 1) * 500_000], {"closed", "8"}
    yield "frame too large", [frame(DATA, 0, 1, bytes(1 << 20))], closed
    yield "garbage", [frame(SETTINGS, 0, 0, b"12345"), os.urandom(1 << 16)], closed
    yield "a gigabyte announced", [call(struct.pack(">BI", 0, 1 << 30))], {"3", "8", "11"}
    bomb = gzip.compress(bytes(15 << 20))
    packed = struct.pack(">BI", 1, len(bomb)) + bomb
    yield "compressed", [call(packed, [("grpc-encoding", "gzip")])], {"12"}
    yield "compressed unannounced", [call(packed)], {"3", "13"}
    reflection = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"
    yield "closed reflection", [call(bytes(5), path=reflection)], {"12"}


def silence():
    """Thousands of connections that say nothing, or half a handshake, are all closed."""
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    silent = [dial(given.endpoints) for _ in range(min(3_000, most - 100))]
    for connection in silent[-400::2]:
        try:
            connection.sendall(b"\x16\x03\x01\x3f\xff" + bytes(16_000))
        except OSError:
            pass
    silent += [secure(given.endpoints, "h2", known=False) for _ in range(50)]
    began = time.monotonic()
    for connection in silent:
        with connection:
            try:
                while connection.recv(1 << 12):
                    pass
            except (ConnectionError, ssl.SSLError):
                pass
    print(f"silence: {len(silent)} connections were closed after {time.monotonic() - began:.0f} s")


def page(connection, path):
    with connection:
        connection.sendall(f"GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n".encode())
        return connection.makefile("rb").read().decode()


def pages():
    for connection in (dial(given.metrics), secure(given.metrics, "http/1.1", known=False)):
        assert page(connection, "/metrics").startswith("HTTP/1.1 403")
    assert page(dial(given.metrics), "/livez").startswith("HTTP/1.1 200")
    text = page(secure(given.metrics, "http/1.1", known=True), "/metrics")
    assert "quorate_certificate_expiry_seconds{" in text and "a-secret-key" not in text, text
    assert "\nquorate_auth_unauthenticated_total 0\n" not in text, text


def high_water():
    with open(f"/proc/{given.pid}/status", encoding="utf-8") as status:
        return next(int(line.split()[1]) // 1024 for line in status if line.startswith("VmHWM:"))


before = high_water()
for name, pieces, ends in attacks():
    found = [end_of(pieces, known) for known in (True, False)]
    print(f"{name}: {found}, {high_water() - before} MiB more")
    assert found[0] in ends and found[1] in ends | {"16"}, name
silence()
pages()
print(f"the node had {before} MiB, and at most {high_water()}")
assert high_water() - before <= GROWTH
