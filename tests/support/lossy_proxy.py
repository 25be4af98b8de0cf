"""A TCP proxy that can lose its connections, as a NAT or a load balancer does."""

import socket
import time
from contextlib import suppress
from threading import Thread


class LossyProxy:
    """A lost connection stays open and delivers nothing, while new connections work.

    Attributes:
        accepted: The number of connections so far.
        delay: Seconds for which the target's data is held back.
        rate: Bytes per second that each connection carries, or 0 for no limit.
    """

    def __init__(self, target):
        self._sockets = [socket.create_server(("127.0.0.1", 0))]
        self.address = f"127.0.0.1:{self._sockets[0].getsockname()[1]}"
        self.accepted = self._lost = 0
        self.delay = self.rate = 0.0
        Thread(target=self._accept, args=[target], daemon=True).start()

    def lose_connections(self):
        self._lost = self.accepted

    def close(self):
        for sock in self._sockets:
            with suppress(OSError), sock:
                sock.shutdown(socket.SHUT_RDWR)

    def _accept(self, target):
        with suppress(OSError):
            while True:
                near, far = self._sockets[0].accept()[0], socket.create_connection(target.split(":"))
                self._sockets += near, far
                self.accepted += 1
                for direction in (near, far, False), (far, near, True):
                    Thread(target=self._copy, args=[self.accepted, *direction], daemon=True).start()

    def _copy(self, number, source, target, is_delayed):
        with suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while source.recv(1, socket.MSG_PEEK):
                time.sleep(self.delay * is_delayed)
                data = source.recv(4096 if self.rate else 1 << 20)
                if self.rate:
                    time.sleep(len(data) / self.rate)
                if number > self._lost:
                    target.sendall(data)
            if number > self._lost:
                target.shutdown(socket.SHUT_WR)
