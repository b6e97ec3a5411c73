"""A TCP proxy whose destination can change, like a load balancer at a switchover."""

import socket
import threading
from contextlib import suppress
from typing import Self


class Proxy:
    def __init__(self, target: str) -> None:
        self.target, self.listener = target, socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.sockets: list[socket.socket] = []
        self.thread = threading.Thread(target=self.accept)

    def accept(self) -> None:
        with suppress(OSError):
            while True:
                near = self.listener.accept()[0]
                host, port = self.target.split(":")
                try:
                    far = socket.create_connection((host, int(port)))
                except OSError:
                    near.close()
                    continue
                self.sockets += near, far
                for ends in (near, far), (far, near):
                    threading.Thread(target=self.copy, args=ends).start()

    def copy(self, source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(1 << 16):
                sink.sendall(data)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    def switch(self, target: str) -> None:
        self.target = target
        for end in list(self.sockets):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def __enter__(self) -> Self:
        self.thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self.listener.shutdown(socket.SHUT_RDWR)
        self.thread.join()
        self.switch("")
        for end in self.listener, *self.sockets:
            end.close()
