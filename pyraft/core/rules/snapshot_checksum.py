"""The checksum that a snapshot's sender announces, and that its receiver compares before it keeps the snapshot.

It is one CRC-64/XZ over the data and then over the request's fields that the receiver stores as metadata. The data
comes first, so that the sender can continue from the checksum of the data that its store already has.
"""

from ...messages import InstallSnapshotRequest
lazy from ..._util.checksums import crc64

_CHECKSUM_BYTES = 8


def snapshot_checksum(request: InstallSnapshotRequest, data_crc: int) -> bytes:
    """Return the checksum for ``request``, whose data has the CRC-64 ``data_crc``."""
    fields: list[object] = [
        request.last_log_index,
        request.last_log_term,
        request.configuration_index,
        request.lineage.hex(),
    ]
    for server in request.configuration.servers:
        fields += server.id, server.address, int(server.suffrage)
    description = "\0".join(map(str, fields)).encode(errors="surrogatepass")
    return crc64(description, data_crc).to_bytes(_CHECKSUM_BYTES, "big")


def is_damaged(request: InstallSnapshotRequest, data_crc: int) -> bool:
    """Return whether the received snapshot differs from the sender's. hashicorp/raft sends no checksum."""
    return bool(request.checksum) and request.checksum != snapshot_checksum(request, data_crc)
