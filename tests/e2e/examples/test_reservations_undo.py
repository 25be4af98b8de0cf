"""Undo a bad write in examples/reservations, with its own settings and the commands of the runbook."""

import runpy
import shlex
import sys
from contextlib import closing, contextmanager
from datetime import datetime

import pytest

from pyraft import Log, Raft, dispatch
from pyraft.transport import Tls
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.ports import free_addresses
from tests.support.project import PROJECT
from tests.support.reservations import EXAMPLE, NAMES, Service, blocks

RUNBOOK = "../operations/undo-a-bad-write"
[SAVE], [REWIND] = blocks(RUNBOOK, "bash"), blocks(RUNBOOK, "sh")
READ, CORRECT, _ = blocks(RUNBOOK, "python")
STATE = runpy.run_path(str(EXAMPLE / "seats.py"))


@contextmanager
def bulk_writer(service):
    """Yield a non-voter in this process. It forwards commands for a fraction of the CPU time of HTTP requests."""
    [address], fsm = free_addresses(1), STATE["Seats"]()
    tls = Tls.from_secret((service.home / "secret").read_text())
    with Raft.open(service.home / "bulk", id="bulk", address=address, fsm=fsm, joining=True, tls=tls) as raft:
        service.run(f"pyraft members add bulk {address} --no-vote --timeout 60")
        yield raft
        service.run("pyraft members remove bulk --timeout 60")


def write(raft, count):
    """Append at least ``count`` entries, even if an election fails some of the commands."""
    command, end = dispatch.encode(None, STATE["Seats"].hold, "b0", "bob", 3600), raft.last_index + count
    while raft.applied_index < end:
        for future in [raft.apply(command, WAIT_TIMEOUT, forward=True) for _ in range(400)]:
            future.exception()


@pytest.mark.nightly
@pytest.mark.skipif(sys.platform != "linux", reason="the runbook reads /proc")
def test_a_bad_write_is_undone_after_25000_entries_and_three_snapshots(tmp_path):
    with closing(Service(tmp_path / "service").secure()) as service:
        service.start(*NAMES)
        earlier = service.send("n1", "/seats/a0/hold?owner=ann&seconds=3600", "k0")
        service.run("mkdir backups; pyraft backup backups --keep 24 --timeout 60")
        [backup] = (service.home / "backups").iterdir()
        held = service.send("n1", "/seats/a1/hold?owner=ann&seconds=3600", "k1")
        assert service.send("n1", "/seats/a1/buy?owner=ann", "mistake")[0] == 200
        leader = eventually(service.leader)
        follower = next(name for name in NAMES if name != leader)
        with bulk_writer(service) as raft:
            for _ in range(3):
                write(raft, 8400)
                service.snapshot(follower)

        service.env |= {"PID": str(service.processes[follower].pid), "DIR": f"data/{follower}"}
        assert service.run(SAVE) == "copied\n"
        log = service.run("pyraft log saved --full").splitlines()
        entry = next(line for line in log if "mistake" in line).split()[0]
        assert int(log[-1].split()[0]) > int(entry) + 25_000
        service.env |= {"ENTRY": entry, "BACKUP": str(backup)}
        assert service.run(REWIND).startswith(f"started from the backup {backup},")
        seat = STATE["Seat"](STATE["State"].HELD, "ann", datetime.fromisoformat(held[1]["until"]))
        assert service.run(shlex.join([sys.executable, "-c", READ])) == f"{seat}\n"

        service.run("pyraft restore rewound.backup --yes")
        for name in NAMES:
            seats = [service.send(name, f"/seats/{seat}") for seat in ("a0", "a1", "b0")]
            assert seats == [earlier, held, (200, {"state": "free"})]


def test_the_correcting_command_changes_only_what_is_still_wrong():
    exec(CORRECT, names := dict(STATE))
    correct, fsm = names["correct"], STATE["Seats"]()
    free, held, sold = fsm.get("a1"), fsm.hold(Log(), "a1", "ann", 60), fsm.buy(Log(), "a1", "ann")

    assert [correct(fsm, Log(), "a1", sold, right) for right in (held, free)] == [True, False]
    assert fsm.seats == {"a1": held}
    assert correct(fsm, Log(), "a1", held, free)
    assert fsm.seats == {}


@pytest.mark.parametrize(
    "page",
    [
        "operations/backup-and-restore",
        "operations/repair-a-diverged-member",
        "operations/undo-a-bad-write",
        "tutorial/run-it-in-production",
    ],
)
def test_every_runbook_links_to_the_checklist_before_it_restores(page):
    text = (PROJECT / "docs" / f"{page}.md").read_text()
    assert text.index("#before-you-restore)") < text.index(" pyraft restore ")
