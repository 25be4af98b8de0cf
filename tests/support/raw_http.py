"""Requests that are written byte by byte, to anything whose attribute ``clients`` is an address."""

import socket
import subprocess
from http.client import HTTPResponse

from tests.support.clusters import WAIT_TIMEOUT


def connect(server, receive_buffer=None):
    """Return a socket. A small ``receive_buffer`` makes the server wait for a reader early."""
    sock = socket.socket()
    if receive_buffer:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_buffer)
    sock.settimeout(WAIT_TIMEOUT)
    host, port = server.clients.rsplit(":", 1)
    try:
        sock.connect((host, int(port)))
    except OSError:
        sock.close()
        raise
    return sock


def raw(server, data, read=True):
    with connect(server) as sock:
        sock.sendall(data)
        return read_response(sock) if read else b""


def exchange(server, request):
    """Send ``request``, and return everything that the server sends until it closes the connection."""
    with connect(server) as sock, sock.makefile("rb") as reader:
        sock.sendall(request.encode())
        return reader.read().decode()


def read_response(sock):
    """Read a response and return its status line and body, which may arrive long after the headers."""
    with HTTPResponse(sock) as answer:
        answer.begin()
        return b"HTTP/1.1 %d %b\r\n\r\n%b" % (answer.status, answer.reason.encode(), answer.read())


def put_head(key, *headers):
    return "\r\n".join([f"PUT /v1/keys/{key} HTTP/1.1", "Host: localhost", *headers, "", ""]).encode()


def curl(*arguments):
    done = subprocess.run(["curl", "-sS", *arguments], capture_output=True, timeout=WAIT_TIMEOUT, check=True)
    return done.stdout
