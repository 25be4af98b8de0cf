"""The service of docs/how-to/keep-state-in-sqlite.md, on its way to production and through a release."""

import re
import shutil
from contextlib import closing

import pytest

from tests.support.clusters import eventually
from tests.support.doc_pages import BLOCKS
from tests.support.reservations import NAMES, Service

ORDERS, SERVICE, START, SESSION, _, SECOND, *_ = (
    block.code for block in BLOCKS if "keep-state-in-sqlite" in block.place
)

pytestmark = pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")


@pytest.fixture
def service(tmp_path):
    (code := tmp_path / "code").mkdir()
    (code / "orders.py").write_text(ORDERS)
    (code / "service.py").write_text(SERVICE)
    with closing(Service(tmp_path / "service", example=code)) as service:
        yield service


def order(service, units, key):
    return service.send("n2", f"/orders?item=tea&units={units}", f"{key:016}")


@pytest.mark.promise
def test_the_session_of_the_page(service):
    export, *commands = START.splitlines()
    assert commands == [f"python -m service {name} 800{name[1]} &" for name in NAMES]
    service.source(f"{export}\n")
    service.start(*NAMES)

    printed = []
    for command, output in re.findall(r"\$ (.*)\n(.*)", SESSION):
        pattern = re.escape(output).replace(re.escape("..."), r"\d+")
        printed += eventually(lambda c=command, p=pattern: re.findall(p, service.run(f"{c} -s")), command)

    assert len(printed) == 3 and printed[0] == printed[1]
    assert order(service, 999, 1) == (409, {"error": "not in stock"})
    assert (order(service, 1, 1)[0], order(service, 0, 2)[0]) == (422, 422)
    assert [service.stop(name) for name in NAMES] == [0, 0, 0]


@pytest.mark.nightly
def test_the_secured_service_is_purged_and_released(service, tmp_path):
    service.secure()
    service.start(*NAMES)
    first = order(service, 1000, 1)
    assert first[0] == 200
    assert service.send_once("n1", "/stock", Authorization="Bearer wrong")[0] == 401
    service.check_healthy()
    service.run("pyraft purge data/n1 --yes")

    (second := tmp_path / "second").mkdir()
    (second / "orders.py").write_text(ORDERS + SECOND)
    program = SERVICE.replace("import Orders", "import Backorders, Orders")
    (second / "service.py").write_text(program.replace("fsm=Orders()", "fsm=Backorders()"))
    service.deploy(second, *NAMES)
    assert order(service, 10, 2)[0] == 409
    service.run("pyraft migrate data/n1")

    assert (order(service, 1000, 1), order(service, 10, 3)[0]) == (first, 200)
    assert service.send("n3", "/stock")[1] == {"tea": -10, "coffee": 1000}
    service.check_healthy()
