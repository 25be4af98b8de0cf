"""The member of examples/workers under a real supervisord, beside gunicorn."""

import os
import re
import shutil
import signal
import site
import sys
import venv
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from pyraft import Client
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.reservations import NAMES, clients
from tests.support.workers import (
    BY_HAND,
    CHECK,
    DEPLOY,
    LINK,
    MIGRATE,
    MOVE,
    STATUS,
    UNHEALTHY,
    Machines,
    append,
    edit,
    holds_overdue_seat,
    install_second_release,
)

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.timeout(900),
    pytest.mark.skipif(sys.platform != "linux", reason="the scripts need flock and /proc"),
]

HOLD, REFUND, FREE = "/seats/a1/hold?owner=ann", "/seats/a1/refund?owner=ann", (200, {"state": "free"})
REFUND_ROUTES = {
    "flask_app.py": """
@app.post("/seats/<seat>/refund")
def refund(seat):
    return respond(*present(submit(retry_key(request.headers.get), Seats.refund, seat, request.args["owner"])))
""",
    "django_app/views.py": """
@api
def refund(request, seat):
    return respond(*present(submit(retry_key(request.headers.get), Seats.refund, seat, request.GET["owner"])))

urlpatterns.append(path("seats/<seat>/refund", refund))
""",
}
FAULTY_READ = """
    @query
    def lookup(self, seat: str) -> Seat:
        return self.seats.setdefault(seat, self.get(seat)) if seat == "stray" else self.get(seat)
"""
OTHER_FORMAT = """
def restore(self, source, original=ReadableSeats.restore):
    original(self, source)
    if self.seats:  # The start also restores an empty state.
        raise ValueError("unknown snapshot format")

ReadableSeats.restore = restore
"""
EMBEDDING_HOOK = """
def post_worker_init(worker):
    import cluster
    from pyraft import embed

    cluster.use(embed(cluster.DATA, id={name!r}, members={members}, fsm="queries:ReadableSeats", tls=False))
"""
SLOW_LOAD = """
def restore(self, source, original=ReadableSeats.restore):
    import os, pathlib, time

    original(self, source)
    if self.seats and "SUPERVISOR_ENABLED" in os.environ:
        (loading := pathlib.Path("loading")).touch()
        while loading.exists():
            time.sleep(0.05)
        if os.path.exists("fails"):
            os._exit(1)

ReadableSeats.restore = restore
"""


def test_three_members_lose_nothing_through_a_killed_leader_and_the_second_release(tmp_path):
    def deploy(name):
        before = service.control(name)["pid"]
        code, output = service.run_when_healthy(name, DEPLOY)
        assert code == 0 and "3 of 3 members have equal states" in output
        assert service.deployed(name) == "2" and service.control(name)["pid"] != before

    with closing(Machines(tmp_path / "service")) as service:
        for name in NAMES:
            install_second_release(second := service.add_release(name, "2"))
            for file, code in (REFUND_ROUTES | {"queries.py": FAULTY_READ}).items():
                append(second / file, code)
            service.supervise(name)
            service.launch(name)
        held, bought = service.send("n1", HOLD, "k1"), service.send("n2", "/seats/a1/buy?owner=ann", "k2")
        assert (held[0], service.send("n3", "/seats/a1")) == (200, bought)
        with Client(service.socket("n3"), timeout=WAIT_TIMEOUT) as client:
            assert holds_overdue_seat(client)
        eventually(lambda: service.send("n3", "/seats/late") == FREE, "a member ends the hold", pause=0.1)

        edit(service.add_release("n3", "careless") / "seats.py", "Refusal.TAKEN", "Refusal.NOT_HELD")
        append(service.add_release("n3", "unreadable") / "queries.py", OTHER_FORMAT)
        assert service.run_when_healthy("n3", CHECK, "careless")[0] == 1  # It compares too few commands.
        assert {service.send("n3", HOLD, f"refused {number}")[0] for number in range(110)} == {409}
        assert [service.run_when_healthy("n3", CHECK, release)[0] for release in ("careless", "2")] == [5, 0]
        service.check_refused("n3", "careless", "replays differently")
        service.check_refused("n3", "unreadable", "unknown snapshot format")
        assert not [*service.home.glob("*/check.*")]

        with clients(service) as sold:
            os.kill(service.control(eventually(service.leader))["pid"], signal.SIGKILL)
            wanted = len(sold) + 3
            eventually(lambda: len(sold) >= wanted, "sales continue")
            service.check_healthy()

            service.deploy_web("n2")  # This is too early, which must be harmless.
            refusal = 503, {"error": "not enabled yet"}
            eventually(lambda: service.send_once("n2", REFUND, "refund") == refusal, "n2 refuses", pause=0.1)
            deploy("n1")
            code, output = service.shell("n1", MIGRATE)
            assert code and "n2" in output and "n3" in output
            service.control("n3", "stopProcess")
            service.check_only_the_feature_is_down("n3")
            service.check_refused("n2", "2", UNHEALTHY, service.shell)
            service.control("n3", "startProcess")
            deploy("n2")
            deploy("n3")
            service.deploy_web("n1")
            service.deploy_web("n3")
            assert [service.send_once(name, REFUND, "refund") for name in NAMES] == [refusal] * 3
            assert service.shell("n1", MIGRATE) == (0, "migrated the state from class version 1 to 2\n")

        refunds = [service.send(name, REFUND, "refund") for name in NAMES]
        assert refunds == [refunds[0]] * 3 and refunds[0][1]["id"] > bought[1]["ticket"]
        assert [service.send(name, HOLD, "k1") for name in NAMES] == [held] * 3
        service.check_healthy()

        def has_diverged():
            service.shell("n1", f"pyraft verify --servers {service.socket('n1')}")
            return service.send_once("n2", "/seats/a1")[0] == 503

        assert service.send("n2", "/seats/stray") == FREE
        eventually(has_diverged, "n2 refuses calls", pause=0.5)
        service.check_only_the_feature_is_down("n2")
        service.control("n3", "stopProcess")
        assert service.send("n1", "/seats/a1") == FREE  # n2 still votes.


def test_a_site_with_embed_moves_on_the_same_directories(tmp_path):
    start = 'gunicorn --chdir "$PWD/current" -c "$PWD/current/gunicorn.conf.py" flask_app:app'

    def runs_under_supervisord(name):
        code, output = service.shell(name, STATUS)
        return code == 0 and re.search(rf"{name} .*\b{service.control(name)['pid']}\b", output)

    with closing(Machines(tmp_path / "service")) as service:
        (tmp_path / "myapp").mkdir()
        assert service.shell("n3", LINK.replace("/var/lib/myapp", str(tmp_path / "myapp")))[0] == 0
        for name in NAMES:
            service.add_release(name, "2")
            hook = EMBEDDING_HOOK.format(name=name, members=service.env["MEMBERS"])
            (service.release(name) / "gunicorn.conf.py").write_text(hook)
            (service.home / name / "current").symlink_to(service.release(name))
            service.launch(name, start)
        held = service.send("n1", HOLD, "k1")

        with clients(service):
            for name in NAMES:
                service.deploy_web(name)
                service.supervise(name, MOVE)
                eventually(lambda name=name: runs_under_supervisord(name), f"{name} has moved", pause=0.5)

        assert held[0] == 200 and [service.send(name, HOLD, "k1") for name in NAMES] == [held] * 3
        service.check_healthy()


@pytest.fixture
def alone(tmp_path):
    """Run a cluster of one, whose ``cluster.py`` is inside a package."""
    with closing(Machines(tmp_path / "service", ["n1"])) as service:
        project = service.release("n1")
        (project / "cluster.py").rename(project / "django_app/cluster.py")
        for file in [*project.glob("*.py"), project / "django_app/views.py"]:
            text = file.read_text().replace("from cluster ", "from django_app.cluster ")
            file.write_text(text.replace("import cluster\n", "from django_app import cluster\n"))
        # While the file `hurry` exists, each pause of the script takes 100 seconds by its clock.
        clock, date = service.home / "clock", shutil.which("date")
        clock.touch()
        service.add_program("sleep", f"[ ! -e hurry ] || echo >> {clock}; exec {shutil.which('sleep')} $1")
        service.add_program("date", f'exec {date} -d "+$(wc -l < {clock})00 seconds" "$@"')
        service.supervise("n1")
        service.launch("n1")
        assert service.send("n1", HOLD, "k1")[0] == 200
        service.slow = service.add_release("n1", "2")
        append(service.slow / "queries.py", SLOW_LOAD)
        yield service


def wait_for_load(service):
    eventually((service.slow / "loading").exists, "the member loads", timeout=4 * WAIT_TIMEOUT, pause=0.1)


def test_a_release_with_its_own_environment_and_a_long_load_is_deployed(alone):
    (alone.slow / "venv").unlink()
    venv.create(alone.slow / "venv", symlinks=True)
    [packages] = alone.slow.glob("venv/lib/*/site-packages")
    (packages / "others.pth").write_text("\n".join(site.getsitepackages()))
    (packages / "new_dependency.py").touch()
    append(alone.slow / "queries.py", "import new_dependency\n")
    (alone.slow / "hurry").touch()
    with ThreadPoolExecutor() as pool:
        deployment = pool.submit(alone.run_when_healthy, "n1", DEPLOY)
        try:
            wait_for_load(alone)
            alone.check_only_the_feature_is_down("n1")
            assert "another deployment" in alone.shell("n1", DEPLOY)[1]
            eventually(
                lambda: (alone.home / "clock").stat().st_size > 1, "the script waits", 4 * WAIT_TIMEOUT
            )
        finally:
            (alone.slow / "hurry").unlink()
            (alone.slow / "loading").unlink()

    assert (deployment.result()[0], alone.deployed("n1")) == (0, "2")
    assert alone.send("n1", HOLD, "k2")[0] == 409


def test_a_failing_release_goes_back_after_a_hangup(alone):
    (alone.slow / "fails").touch()
    eventually(lambda: not alone.shell("n1", STATUS)[0], "the cluster is healthy")
    terminal, output = os.openpty()
    deployment = alone.spawn("n1", f"exec {DEPLOY}", stdout=output, stderr=output)
    os.close(output)
    wait_for_load(alone)
    os.close(terminal)
    os.killpg(deployment.pid, signal.SIGHUP)
    (alone.slow / "loading").unlink()

    assert deployment.wait(4 * WAIT_TIMEOUT) and alone.deployed("n1") == "1"
    assert alone.send("n1", HOLD, "k2")[0] == 409


def test_a_release_that_exits_after_its_first_status_goes_back(alone):
    alone.add_release("n1", "3")
    # The script's long pause follows its first successful status.
    crash = "pid=$(supervisorctl pid seats-member); kill -9 $pid; while [ -d /proc/$pid ]; do :; done"
    alone.add_program("sleep", f'if [ "$1" != 1 ]; then {crash}; fi; exec {shutil.which("sleep")} "$1"')
    code, output = alone.run_when_healthy("n1", DEPLOY, "3")

    assert code and "the member exited" in output and alone.deployed("n1") == "1"


def test_a_running_but_unhealthy_release_stays_until_a_switch_by_hand(alone):
    (release := alone.add_release("n1", "3")).joinpath("hurry").touch()
    problem = "\nabout = Server._about\nServer._about = lambda self: about(self) | {'problems': ['unwell']}"
    edit(release / "member.py", "\nNEEDS_REPAIR =", f"{problem}\nNEEDS_REPAIR =")
    code, output = alone.run_when_healthy("n1", DEPLOY, "3")
    assert code and "the new release stays" in output and alone.deployed("n1") == "3"

    assert (alone.shell("n1", BY_HAND)[0], alone.deployed("n1")) == (0, "1")
    eventually(lambda: not alone.shell("n1", STATUS)[0], "the cluster is healthy")
    edit(alone.home / "n1/member.toml", "run_tasks = true", 'run_tasks = "false"')
    alone.check_refused("n1", "1", "run_tasks must be")

    # Even an immediate exit with this code is final.
    (release / "member.py").write_text("print('needs a repair')\nraise SystemExit(5)")
    alone.shell("n1", BY_HAND.replace("releases/1", "releases/3"))
    alone.check_only_the_feature_is_down("n1")
    assert (alone.home / "n1/member.log").read_text().count("needs a repair") == 1
