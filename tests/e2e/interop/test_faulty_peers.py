"""Tests for mixed clusters with foreign peers, invalid addresses and corrupt snapshots."""

from pathlib import Path

import pytest

from tests.e2e.interop.clusters import Cluster, Member, eventually
from tests.e2e.interop.markers import MARKS, TRANSPORTS, extended
from tests.e2e.interop.scenarios import MIB, compact_logs

pytestmark = MARKS

REFUSAL = "two clusters use the address"


@TRANSPORTS
def test_foreign_go_cluster_cannot_disrupt_a_cluster_whose_addresses_it_uses(go_server, tmp_path, transport):
    ours = Cluster(tmp_path / "ours", ("py", "go", "py"), transport, go_server)
    # A single voter cannot lose its leadership, so a short election timeout is safe.
    theirs = Cluster(tmp_path / "theirs", ("go",), transport, go_server, ids="foreign", timeout=0.2)
    with ours, theirs:
        for cluster in (ours, theirs):
            cluster.start()
            cluster.bootstrap(*cluster.members.values())
            cluster.write(20)
        for _ in range(8):  # Raise the foreign cluster's term above the local one.
            theirs.kill("foreign1")
            theirs.start("foreign1")
            theirs.write(1)
        follower, leader = (member for member in ours.members.values() if member.language == "py")
        ours.lead(leader)
        before = ours.converge()
        assert theirs.leader().status()["term"] > before["term"] + 3

        for number, victim in enumerate((follower, leader)):
            theirs.leader().request("add_nonvoter", id=f"foreign{number + 2}", address=victim.address)
            eventually(
                lambda victim=victim: REFUSAL in victim.process.log_tail(), "the foreign leader is rejected"
            )

        def undisturbed():
            ours.lead(leader)
            first = ours.converge()
            ours.write(50)
            now = ours.converge()
            return (now["term"], now["leader"]) == (first["term"], leader.id)

        # Machine load can also cause an election, but not on every attempt.
        assert any(undisturbed() for _ in range(5))
        theirs.write(5)


@TRANSPORTS
def test_member_with_an_invalid_address_does_not_affect_the_cluster(go_server, tmp_path, transport):
    with Cluster(tmp_path, ("py", "go", "go"), transport, go_server) as cluster:
        cluster.start()
        cluster.bootstrap(cluster.of("go"))
        for number, address in enumerate(("no address at all", "[::1", "127.0.0.1:no-port")):
            nowhere = Member(f"nowhere{number}", "py", {"advertise": address})
            # A Python leader would reject the address.
            cluster.change("add_nonvoter", nowhere, by=cluster.of("go"))
            for language in ("go", "py"):
                cluster.lead(cluster.of(language))
                cluster.write(10)
            cluster.converge()
            cluster.change("remove", nowhere, by=cluster.of("go"))
        cluster.write(10)
        cluster.converge()


@pytest.mark.parametrize(
    ("transport", "language", "complaint"),
    [
        ("tcp", "py", "checksum"),
        ("grpc", "go", "CRC"),
        pytest.param("grpc", "py", "checksum", marks=extended),
        pytest.param("tcp", "go", "CRC", marks=extended),
    ],
)
def test_corrupt_snapshot_is_not_sent_and_the_cluster_continues(
    go_server, tmp_path, transport, language, complaint
):
    other = "go" if language == "py" else "py"
    with Cluster(tmp_path, (language, other, language), transport, go_server) as cluster:
        cluster.settle()
        leader, away = cluster.of(language), cluster.of(other)
        cluster.lead(leader)
        cluster.converge()
        cluster.stop(away.id)
        for _ in range(4):  # More data than a Python leader caches in memory.
            cluster.apply(3 * MIB - 1024)
        cluster.write(20)
        compact_logs(leader, cluster.running())
        corrupt_snapshots(Path(leader.settings["path"]))

        cluster.start(away.id)
        eventually(
            lambda: complaint in leader.process.log.read_text(errors="replace"), "the corruption is detected"
        )
        cluster.write(20)
        if language == "go":  # A Python leader takes a new snapshot automatically.
            leader.request("snapshot")
        cluster.converge()


def corrupt_snapshots(folder):
    """Flip a bit in the middle of every snapshot's state."""
    states = list(folder.glob("**/state.bin"))
    assert states
    for state in states:
        with state.open("r+b") as file:
            file.seek(state.stat().st_size // 2)
            byte = file.read(1)[0]
            file.seek(-1, 1)
            file.write(bytes((byte ^ 1,)))
