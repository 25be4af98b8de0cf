"""A replicated key-value server on asyncio, with one task per client connection.

Start n1, n2 and n3 in separate terminals:

    python examples/key_value_server.py n1

Then connect with ``nc 127.0.0.1 7011`` and type ``set color blue``, ``get color`` or ``quit``.
"""

import argparse
import asyncio
import signal

from pyraft import FSM, NotAppliedError, NotLeaderError, OutcomeUnknownError, Raft

REQUEST_TIMEOUT = 5.0  # seconds per request


class Table(FSM):
    """A table of text keys and values.

    Keys are kept in insertion order, so servers that apply the same commands produce identical snapshots.
    """

    def __init__(self):
        self.values = {}

    def apply(self, log):
        key, value = log.data.decode().split(" ", 1)
        self.values[key] = value

    def snapshot(self):
        return "".join(f"{key} {value}\n" for key, value in self.values.items()).encode()

    def restore(self, source):
        lines = source.read().decode().split("\n")[:-1]  # splitlines() would also split at a form feed
        self.values = dict(line.split(" ", 1) for line in lines)


async def handle_request(raft, table, clients, request):
    """Execute one request and return the response line.

    The exception type determines whether the client should redirect, retry, or treat the outcome as unknown.
    """
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT):
            match request.split(maxsplit=2):
                case ["set", key, value]:
                    await raft.apply(f"{key} {value}".encode())
                    return "ok"
                case ["get", key]:
                    await raft.read_index(
                        timeout=REQUEST_TIMEOUT
                    )  # makes the read linearizable, on any server
                    return table.values.get(key, "")
                case _:
                    return "usage: set KEY VALUE, get KEY or quit"
    except NotLeaderError as error:
        return (
            f"redirect {clients[error.leader_id]}"
            if error.leader_id in clients
            else "retry: no leader has been elected yet"
        )
    except NotAppliedError as error:
        return f"retry: {error}"
    except (OutcomeUnknownError, TimeoutError) as error:
        return f"unknown: {str(error) or f'timed out after {REQUEST_TIMEOUT:g} s'}"


async def serve(raft, table, clients, host, port):
    """Serve clients until SIGINT or SIGTERM."""

    async def handle_connection(reader, writer):
        try:
            async for line in reader:
                request = line.decode(errors="replace").strip()
                if request == "quit":
                    break
                writer.write(f"{await handle_request(raft, table, clients, request)}\n".encode())
                await writer.drain()
        except (ConnectionError, ValueError):
            pass  # The client disconnected or sent an overlong line. Its last command may still be applied.
        finally:
            writer.close()

    stop = asyncio.Event()
    for signum in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(signum, stop.set)
    server = await asyncio.start_server(handle_connection, host, port)
    print(f"serving clients on {host}:{port}", flush=True)
    await stop.wait()
    server.close()


def main():
    parser = argparse.ArgumentParser(description="Run one server of a three-server cluster.")
    parser.add_argument("id", choices=["n1", "n2", "n3"])
    parser.add_argument(
        "--port",
        type=int,
        default=7001,
        help="member port of n1; n2 and n3 use the next two, and the client ports are 10 higher",
    )
    parser.add_argument("--data", default="data", help="parent of the servers' data directories")
    options = parser.parse_args()

    members = {f"n{i + 1}": f"127.0.0.1:{options.port + i}" for i in range(3)}
    clients = {f"n{i + 1}": f"127.0.0.1:{options.port + 10 + i}" for i in range(3)}
    host, port = clients[options.id].split(":")
    table = Table()
    # Opening and shutting down a Raft server block, so both happen outside the event loop.
    data_dir, address = f"{options.data}/{options.id}", members[options.id]
    with Raft.open(data_dir, id=options.id, address=address, fsm=table, bootstrap=members) as raft:
        asyncio.run(serve(raft, table, clients, host, int(port)))


if __name__ == "__main__":
    main()
