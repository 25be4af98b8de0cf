"""gRPC silently ignores an option that it does not know."""

from pathlib import Path

from grpc._cython import cygrpc

from pyraft.transport._grpc.options import channel_options, server_options


def test_the_grpc_core_contains_the_name_of_every_option():
    core = Path(cygrpc.__file__).read_bytes()
    options = dict(server_options(1) + channel_options(1, None) + channel_options(1, 1.0))

    assert [name for name in options if name.encode() not in core] == []
