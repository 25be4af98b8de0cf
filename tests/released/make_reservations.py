"""Keep a release's tutorial service with its tests and data: ``python -m tests.released.make_reservations COMMIT``.

The copy stands for the programs that users have built from that tutorial, so never adapt it to later code.
"""

import json
import shutil
import sys
import tarfile
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.released.make_data import nobodys
from tests.support.releases import code_of
from tests.support.reservations import Service

PROGRAM = Path(__file__).with_name("reservations")
DATA = Path(__file__).with_name("data") / "programs"
FIRST_DATA = DATA / "2bb740a4.tar.xz"
"""The only archive without its service's modules. The others have them, because ``PROGRAM`` is replaced."""


def sell(service, seat):
    """Return the path and the response of each request, by its retry key."""
    paths = f"/seats/{seat}/hold?owner=ann", f"/seats/{seat}/buy?owner=ann", f"/seats/{seat}/hold?owner=bob"
    keys = {f"{seat} {number}": path for number, path in enumerate(paths)}
    return {key: [path, service.send("n1", path, key)] for key, path in keys.items()}


def main(commit):
    release = code_of(commit, "examples/reservations")
    shutil.rmtree(PROGRAM, ignore_errors=True)
    shutil.copytree(release / "examples/reservations", PROGRAM)
    with TemporaryDirectory() as folder:
        with closing(Service(home := Path(folder, "service"), ["n1"], PROGRAM)) as service:
            service.env["PYTHONPATH"] = str(release)
            service.start("n1")
            requests = {"backup": sell(service, "in-snapshot")}
            service.run("pyraft backup data/n1 backup")  # This also takes a snapshot.
            requests["directory"] = requests["backup"] | sell(service, "in-log")
        (home / "released.json").write_text(json.dumps(requests))
        with tarfile.open(DATA / f"{commit}.tar.xz", "w:xz") as tar:
            for name in "data", "backup", "released.json", "seats.py", "routes.py", "service.py":
                tar.add(home / name, arcname=name, filter=nobodys)


if __name__ == "__main__":
    main(sys.argv[1])
