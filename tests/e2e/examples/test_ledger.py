"""The ledger in examples/ledger, which has the outbox of docs/how-to/handle-leadership.md."""

import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from itertools import count, cycle

import pytest

from tests.support.clusters import eventually
from tests.support.markdown import blocks_of
from tests.support.outboxes import IN_SQLITE
from tests.support.project import PROJECT
from tests.support.reservations import NAMES, Service

LEDGER = PROJECT / "examples" / "ledger"
START, SESSION = (block.code for block in blocks_of((LEDGER / "README.md").read_text(), "README.md"))


def test_the_example_has_the_outbox_of_the_page():
    methods = IN_SQLITE[IN_SQLITE.index("    def emit") : IN_SQLITE.index("\n\nasync def")]
    source = (LEDGER / "release1.py").read_text()
    assert methods in source and re.search(r"CREATE TABLE .*;", IN_SQLITE)[0] in source


@pytest.mark.promise
def test_its_own_tests_pass(tmp_path):
    shutil.copytree(LEDGER, tmp_path, dirs_exist_ok=True)
    env = os.environ | {"PYTHONPATH": str(PROJECT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, env=env, check=True)


class Ledger(Service):
    """The README's processes. The accounting system has the name "books"."""

    def __init__(self, home):
        super().__init__(home, example=LEDGER)
        export, *self._commands = self.localize(START).splitlines()
        self.source(f"{export}\n")
        self.ports["books"] = int(self.env["BOOKS"].rpartition(":")[2])

    def launch(self, name):
        (line,) = (each for each in self._commands if f" {name}" in each)
        _, *arguments, _ = line.split()
        arguments = [re.sub(r"^800\d$", str(self.ports[name]), each) for each in arguments]
        self.processes[name] = subprocess.Popen([sys.executable, *arguments], cwd=self.home, env=self.env)

    def start_books(self):
        self.start("books", ready="/events")

    def events(self):
        return self.send("books", "/events")[1]


@contextmanager
def payments(service):
    """Keep paying from the account ann, and yield the acknowledged keys, and a function that waits for more."""

    def pay():
        members = cycle(NAMES)
        for number in count():
            key, path = f"payment-{number:08}", "/transfers?source=ann&target=bank&cents=1"

            def attempt(key=key, path=path):
                status, body = service.send_once(next(members), path, key)
                assert status in (200, 503), body
                return body if status == 200 else None

            assert eventually(attempt, key, pause=0.02) == eventually(attempt, key, pause=0.02)
            paid.append(key)
            if stopping.wait(0.2):
                return

    def wait_for_more():
        goal = len(paid) + 5
        eventually(lambda: payer.done() or len(paid) >= goal, "payments succeed")

    paid, stopping = [], threading.Event()
    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        stack.callback(stopping.set)
        payer = pool.submit(pay)
        yield paid, wait_for_more
    payer.result()


@pytest.mark.nightly
@pytest.mark.timeout(600)
@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")
def test_the_books_agree_after_kills_and_a_release(tmp_path):
    with closing(Ledger(tmp_path / "service")) as service:
        service.start_books()
        service.start(*NAMES)
        for command, output in re.findall(r"\$ (.*)\n(.*)", SESSION):
            pattern = re.escape(output).replace(re.escape("..."), r"\d+")
            eventually(
                lambda c=command, p=pattern: re.fullmatch(p, service.run(f"{c} -s")), command, pause=0.2
            )
        assert (
            service.send("n1", "/transfers?source=bank&target=ann&cents=99500", "deposit-00000001")[0] == 200
        )

        with payments(service) as (paid, wait_for_more):
            service.stop("books", signal.SIGKILL)
            for name in NAMES:
                wait_for_more()
                service.stop(name, signal.SIGKILL)
                service.start(name)
            service.start_books()

            code = service.home / "service.py"
            code.write_text(code.read_text().replace("from release1", "from release2"))
            for name in NAMES:
                wait_for_more()
                assert service.stop(name) == 0
                service.start(name)
            wait_for_more()
            free = paid[:]
            service.run("pyraft migrate data/n1")
            wait_for_more()

        eventually(
            lambda: service.events()[-1]["request"].endswith(paid[-1]), "the outbox is empty", pause=0.1
        )
        spent = [(each["request"].split()[1], each["cents"]) for each in service.events()[2:]]
        charged = [key for key, cents in spent if cents == 10]
        assert [key for key, cents in spent if cents == 1] == paid
        assert charged == paid[-len(charged) :] and not set(charged) & set(free)
        assert service.send("n2", "/accounts/ann")[1] == {"cents": 100_000 - sum(cents for _, cents in spent)}
        assert "3 of 3 members have equal states" in service.run("pyraft verify data/n1")
