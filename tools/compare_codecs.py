"""Check that the compiled decoders and their source produce the same results.

    python tools/compare_codecs.py WHEEL [--inputs 20000] [--first 0]

The simulator does not use a transport, so it cannot check the codecs. The inputs come from
tests/unit/transport/fuzz.py: messages from Go and from pyraft, corrupted messages, and random bytes. Both sides
must produce the same message, field types and re-encoded bytes, or else the same error message and causes.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

PROJECT = Path(__file__).resolve().parent.parent
SEED = 9
CHUNK_SIZES = {"requests": 65536, "requests, bytewise": 1, "requests, in pieces": 7}
"""The decoders that read a whole connection, and the number of bytes that each read returns."""


def serve(first: int, inputs: int) -> None:
    """Decode each input and print one line with the outcome."""
    # Appended for the tests package, so that the wheel's pyraft takes precedence.
    sys.path.append(str(PROJECT))
    from pyraft.runtime.compiled import is_compiled
    from tests.unit.transport import fuzz

    print("compiled" if is_compiled() else "source")
    for name, target in fuzz.targets().items():
        for number in range(first, first + inputs):
            decoder, data = target.make(SEED, number)
            if decoder in CHUNK_SIZES:
                outcome = connection(fuzz._reader(data, CHUNK_SIZES[decoder]))
            else:
                outcome = describe_outcome(partial(target.decoders[decoder], data))
            print(f"{name} input {number}, {decoder}: {outcome!r}")


def connection(reader: Any) -> list[str]:
    """Return the outcome of each request on a connection, followed by how the connection ended."""
    from pyraft.transport._tcp.codec import INSTALL_SNAPSHOT, encode_request, read_request

    found: list[str] = []

    def read() -> str:
        while reader.start_message():
            call, fields = read_request(reader)
            decode = partial(call.decode_request, fields)
            found.append(describe_outcome(decode))
            found.append(describe_outcome(lambda decode=decode: encode_request(decode())))
            if call is INSTALL_SNAPSHOT:
                return "snapshot data follows"
        return "end of stream"

    return [*found, describe_outcome(read)]


def describe_outcome(decode: Callable[[], object]) -> str:
    """Return a description of the result of ``decode``, or of its exception and the chain of causes."""
    try:
        message: Any = decode()
    except Exception as error:
        chain, cause = [], error
        while cause is not None:
            chain.append(f"{type(cause).__name__}: {cause}")
            cause = cause.__cause__
        return " < ".join(chain)
    logs = [
        (log.index, log.term, log.type, log.data, log.extensions, log.encoded, log.appended_at)
        for log in getattr(message, "entries", [message] if hasattr(message, "encoded") else ())
    ]
    return f"{message!r} {logs}"


def main() -> int:
    # Imported here because the worker runs with -P and cannot import sibling modules.
    from compare_compiled import environment, unpacked

    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument(
        "wheel", type=Path, help="a wheel built by build_compiled.py, or its unpacked directory"
    )
    parser.add_argument(
        "--inputs", type=int, default=20_000, help="number of inputs per wire format (default: 20000)"
    )
    parser.add_argument("--first", type=int, default=0, help="number of the first input (default: 0)")
    args = parser.parse_args()
    command = [sys.executable, "-P", __file__, "--run", str(args.first), str(args.inputs)]
    outcomes = []
    with unpacked(args.wheel) as tree:
        for name in ("source", "compiled"):
            done = subprocess.run(
                command, env=environment(name, tree), cwd=tree, stdout=subprocess.PIPE, text=True, check=True
            )
            loaded, *lines = done.stdout.splitlines()
            if loaded != name:
                raise SystemExit(f"expected the {name!r} core, but the worker loaded {loaded!r}")
            outcomes.append(lines)
    different = [pair for pair in zip(*outcomes, strict=True) if pair[0] != pair[1]]
    for source, compiled in islice(different, 5):
        print(f"source:   {source:.1000}\ncompiled: {compiled:.1000}")
    print(f"{len(outcomes[0]) - len(different)} inputs have equal outcomes, {len(different)} differ")
    return 1 if different else 0


if __name__ == "__main__":
    if sys.argv[1:2] == ["--run"]:
        serve(int(sys.argv[2]), int(sys.argv[3]))
    else:
        sys.exit(main())
